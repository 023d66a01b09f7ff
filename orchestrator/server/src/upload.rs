//! The protocol of imports and deploys on an upgraded connection: a line of JSON and data in, lines of status out.

use std::io;
use std::time::Duration;

use axum::extract::Request;
use axum::response::Response;
use blixard_api::image::{CHUNK_BYTES_MAX, ImportStatus};
use futures_util::future::BoxFuture;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{
    AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader, DuplexStream, ReadHalf,
    WriteHalf,
};
use tokio::sync::watch;
use tokio::time::timeout;

use orchestrator_service::resources::names::Localizer;
use orchestrator_service::{ApiError, Caller, Node};

const HEADER_BYTES_MAX: u64 = 64 << 10;
const CLIENT_WAIT_MAX: Duration = Duration::from_secs(30);
/// The status is repeated this often, because only a write shows that the client has gone.
const STATUS_INTERVAL: Duration = Duration::from_secs(1);

type Input = BufReader<ReadHalf<DuplexStream>>;
type Operation<R, T> = for<'a> fn(
    &'a Node,
    &'a Caller,
    R,
    &'a mut Input,
    watch::Sender<String>,
) -> BoxFuture<'a, Result<T, ApiError>>;

/// Runs the operation in a task of its own, so that it cleans up even if the client disconnects.
pub(super) fn start<R: DeserializeOwned + Send + 'static, T: Serialize + Send + 'static>(
    node: Node,
    mut request: Request,
    operation: Operation<R, T>,
) -> Response {
    let (ours, theirs) = tokio::io::duplex(CHUNK_BYTES_MAX);
    if let Some(caller) = request.extensions_mut().remove() {
        tokio::spawn(serve(
            node,
            caller,
            format!("UPLOAD {}", request.uri().path()),
            ours,
            operation,
        ));
    }
    super::upgrade(&mut request, theirs)
}

async fn serve<R: DeserializeOwned, T: Serialize>(
    node: Node,
    caller: Caller,
    route: String,
    stream: DuplexStream,
    operation: Operation<R, T>,
) -> io::Result<u64> {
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
            let (outcome, _) = tokio::join!(
                operation(&node, &caller, request, &mut input, progress),
                send_progress(&mut output, updates)
            );
            node.audit(
                &caller,
                route,
                header.as_bytes(),
                outcome
                    .as_ref()
                    .map_or_else(|it| it.status, |_| hyper::StatusCode::OK),
            );
            outcome.map_or_else(
                |mut error| {
                    Localizer {
                        namespace: None,
                        reader: caller.namespace.as_ref(),
                    }
                    .text(&mut error.message);
                    ImportStatus::Failed(error.message)
                },
                ImportStatus::Done,
            )
        }
        Err(error) => ImportStatus::Failed(format!("invalid request: {error}")),
    };
    send(&mut output, status).await?;
    // Closing now could reset the connection before a client that is still sending has read the error.
    timeout(
        CLIENT_WAIT_MAX,
        tokio::io::copy(&mut input, &mut tokio::io::sink()),
    )
    .await?
}

/// A status that ends with a newline is a log, to which later ones append. Without news, the last line keeps the connection alive.
fn new_lines<'a>(sent: &str, latest: &'a str) -> Vec<&'a str> {
    match latest.strip_prefix(sent) {
        _ if !latest.ends_with('\n') => vec![latest],
        Some("") => Vec::from_iter(latest.lines().next_back()),
        Some(added) if sent.ends_with('\n') => added.lines().collect(),
        _ => latest.lines().collect(),
    }
}

async fn send_progress(
    output: &mut WriteHalf<DuplexStream>,
    mut updates: watch::Receiver<String>,
) -> io::Result<()> {
    let mut is_open = updates.changed().await.is_ok();
    let mut sent = String::new();
    while is_open {
        let latest = updates.borrow_and_update().clone();
        for line in new_lines(&sent, &latest) {
            send(output, ImportStatus::<()>::Progress(line.to_owned())).await?;
        }
        sent = latest;
        is_open = !matches!(
            timeout(STATUS_INTERVAL, updates.changed()).await,
            Ok(Err(_))
        );
    }
    Ok(())
}

async fn send(
    output: &mut WriteHalf<DuplexStream>,
    status: ImportStatus<impl Serialize>,
) -> io::Result<()> {
    let line = serde_json::to_string(&status)? + "\n";
    output.write_all(line.as_bytes()).await
}
