//! Image versions. Import and export upgrade the connection and stream over it.

use axum::Json;
use axum::extract::{Path, Request, State};
use axum::response::Response;
use blixard_api::access::AccessRole::{Admin, Operator, Viewer};
use blixard_api::image::{CHUNK_BYTES_MAX, Image, ImageRef, Part};
use blixard_api::kinds;
use blixard_api::resources::Done;

use crate::openapi::of;
use crate::operation::Scope::{Cluster, Namespace, Object};
use crate::operation::{Call, Operation, Output, Scope, op};
use crate::upload;
use crate::{Reply, upgrade};
use orchestrator_service::{ApiError, Node, Page};
use orchestrator_state::Kind;

const IMAGE: Scope = Object(Kind::Image);

#[rustfmt::skip]
pub(super) fn operations() -> Vec<Operation> {
    vec![
        op("GET /v1/images/{name}", Viewer, IMAGE, "Show an image", show).returns(of::<Image>),
        op("DELETE /v1/images/{name}", Operator, IMAGE, "Delete an image version", delete).returns(of::<Image>),
        op("GET /v1/images/{name}/{part}", Operator, IMAGE, "Download an image", export).sends(Output::Upgrade),
        op("GET /v1/image-build", Operator, Namespace, "Build an image and a sandbox template", build).sends(Output::Upgrade),
        op("GET /v1/sandbox-template", Operator, Namespace, "Build a built-in sandbox template", prepare_template).sends(Output::Upgrade),
        op("GET /v1/image-import", Operator, Namespace, "Upload an image", import).sends(Output::Upgrade).unaudited(),
        op("POST /v1/nix-closures", Admin, Cluster, "Publish a Nix store path", publish_closure).takes(of::<String>),
    ]
}

async fn show(call: Call, image: Path<ImageRef>) -> Result<Page, ApiError> {
    let image = call
        .node
        .get_image(&ImageRef {
            name: call.key.clone(),
            ..image.0
        })
        .await?;
    call.node
        .show::<kinds::Image>(&call.caller, &call.key, image)
}

async fn delete(call: Call, image: Path<ImageRef>) -> Result<Page, ApiError> {
    let home = call
        .node
        .read(|state| state.home(Kind::Image, &call.key))
        .await?;
    if call.caller.namespace.as_ref().is_some_and(|it| *it != home) {
        return Err(ApiError::conflict(format!(
            "image `{}` is shared by namespace `{home}`; delete it there",
            call.key.local()
        )));
    }
    let image = call
        .node
        .delete_image(&ImageRef {
            name: call.key.clone(),
            ..image.0
        })
        .await?;
    call.node
        .show::<kinds::Image>(&call.caller, &call.key, image)
}

async fn export(
    call: Call,
    Path((image, part)): Path<(ImageRef, Part)>,
    mut request: Request,
) -> Result<Response, ApiError> {
    let (id, content) = call
        .node
        .find_image_part(
            &ImageRef {
                name: call.key,
                ..image
            },
            part,
        )
        .await?;
    let (ours, theirs) = tokio::io::duplex(CHUNK_BYTES_MAX);
    tokio::spawn(async move { call.node.export_image(&id, part, &content, ours).await });
    Ok(upgrade(&mut request, theirs))
}

async fn publish_closure(node: State<Node>, body: Json<String>) -> Reply<Done> {
    node.publish_closure(&body).await.map(Json)
}

/// The upload authorizes and audits the name in its stream.
async fn build(node: State<Node>, request: Request) -> Response {
    upload::start(node.0, request, |node, caller, header, input, progress| {
        Box::pin(node.build_upload(caller, header, input, progress))
    })
}

async fn prepare_template(node: State<Node>, request: Request) -> Response {
    upload::start(node.0, request, |node, caller, header, _, progress| {
        Box::pin(node.prepare_template(caller, header, progress))
    })
}

async fn import(node: State<Node>, request: Request) -> Response {
    upload::start(node.0, request, |node, caller, header, input, progress| {
        Box::pin(node.import_image(caller, header, input, progress))
    })
}
