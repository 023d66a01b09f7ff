//! The routes for images. Import and export upgrade the connection and stream over it.

use std::io;
use std::time::Duration;

use axum::extract::{Path, Request, State};
use axum::response::Response;
use axum::routing::get;
use axum::{Json, Router};
use blixard_api::image::{CHUNK_BYTES_MAX, Image, ImageRef, ImportStatus, Part};
use tokio::io::{
    AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader, DuplexStream, WriteHalf,
};
use tokio::sync::watch;
use tokio::time::timeout;

use super::{Reply, upgrade};
use crate::service::{ApiError, Node};

const HEADER_BYTES_MAX: u64 = 64 << 10;
const CLIENT_WAIT_MAX: Duration = Duration::from_secs(30);

pub(super) fn routes() -> Router<Node> {
    Router::new()
        .route("/v1/images", get(list))
        .route("/v1/images/{image}", get(show).delete(delete))
        .route("/v1/images/{image}/{part}", get(export))
        .route("/v1/image-import", get(import))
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

async fn import(node: State<Node>, mut request: Request) -> Response {
    let (ours, theirs) = tokio::io::duplex(CHUNK_BYTES_MAX);
    // A task of its own, so that it cleans up even if the client disconnects.
    tokio::spawn(serve_import(node.0, ours));
    upgrade(&mut request, theirs)
}

async fn serve_import(node: Node, stream: DuplexStream) -> io::Result<u64> {
    let (input, mut output) = tokio::io::split(stream);
    let (mut input, mut header) = (BufReader::new(input), String::new());
    timeout(
        CLIENT_WAIT_MAX,
        (&mut input).take(HEADER_BYTES_MAX).read_line(&mut header),
    )
    .await??;
    let status = match serde_json::from_str(&header) {
        Ok(request) => {
            let (progress, updates) = watch::channel(String::new());
            let (image, _) = tokio::join!(
                node.import_image(request, &mut input, progress),
                send_progress(&mut output, updates)
            );
            image.map_or_else(|error| ImportStatus::Failed(error.1), ImportStatus::Done)
        }
        Err(error) => ImportStatus::Failed(format!("invalid import request: {error}")),
    };
    send(&mut output, &status).await?;
    // Closing now could reset the connection before a client that is still sending has read the error.
    timeout(
        CLIENT_WAIT_MAX,
        tokio::io::copy(&mut input, &mut tokio::io::sink()),
    )
    .await?
}

async fn send_progress(
    output: &mut WriteHalf<DuplexStream>,
    mut updates: watch::Receiver<String>,
) -> io::Result<()> {
    while updates.changed().await.is_ok() {
        let status = ImportStatus::Progress(updates.borrow_and_update().clone());
        send(output, &status).await?;
    }
    Ok(())
}

async fn send(output: &mut WriteHalf<DuplexStream>, status: &ImportStatus) -> io::Result<()> {
    output
        .write_all(format!("{}\n", serde_json::to_string(status)?).as_bytes())
        .await
}
