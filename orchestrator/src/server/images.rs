//! The routes for images. Import and export upgrade the connection and stream over it.

use axum::extract::{Path, Request, State};
use axum::response::Response;
use axum::routing::get;
use axum::{Json, Router};
use blixard_api::image::{CHUNK_BYTES_MAX, Image, ImageRef, Part};

use super::{Reply, upgrade};
use crate::service::{ApiError, Node};

pub(super) fn routes() -> Router<Node> {
    Router::new()
        .route("/v1/images", get(list))
        .route("/v1/images/{image}", get(show).delete(delete))
        .route("/v1/images/{image}/{part}", get(export))
        .route("/v1/image-import", get(import))
        .route("/v1/nix-closures", axum::routing::post(publish_closure))
}

async fn list(node: State<Node>) -> Reply<Vec<Image>> {
    node.list_images().await.map(Json)
}

async fn show(node: State<Node>, image: Path<ImageRef>) -> Reply<Image> {
    node.get_image(&image).await.map(Json)
}

async fn delete(node: State<Node>, image: Path<ImageRef>) -> Reply<Image> {
    node.delete_image(&image).await.map(Json)
}

async fn export(
    node: State<Node>,
    Path((image, part)): Path<(ImageRef, Part)>,
    mut request: Request,
) -> Result<Response, ApiError> {
    let (id, content) = node.find_image_part(&image, part).await?;
    let (ours, theirs) = tokio::io::duplex(CHUNK_BYTES_MAX);
    tokio::spawn(async move { node.export_image(&id, part, &content, ours).await });
    Ok(upgrade(&mut request, theirs))
}

async fn import(node: State<Node>, request: Request) -> Response {
    super::upload::start(node.0, request, |node, caller, header, input, progress| {
        Box::pin(node.import_image(caller, header, input, progress))
    })
}

async fn publish_closure(node: State<Node>, path: Json<String>) -> Reply<crate::state::Done> {
    node.publish_closure(&path).await.map(Json)
}
