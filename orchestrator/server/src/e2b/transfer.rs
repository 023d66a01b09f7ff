//! Streams uploads and downloads, and checks their signed URLs. Only the sandbox's disk limits a file's size.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use aws_lc_rs::digest::{SHA256, digest};
use axum::Json;
use axum::body::{Body, Bytes};
use axum::extract::{Query, Request};
use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse as _, Response};
use base64::prelude::{BASE64_STANDARD_NO_PAD, Engine as _};
use blixard_guest::calls::{Call, Entry};
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt as _, TryStreamExt as _};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{ACCESS, Guest, Result, is_same, text, token, unsupported};
use orchestrator_service::{ApiError, Node};
use orchestrator_state::Sandbox;

pub(super) const PATH: &str = "/files";
const FILES_MAX: usize = 10_000;
/// The multipart parser buffers whatever is not the content of a file.
const FRAMING_BYTES_MAX: usize = 4 << 20;

type Chunks<'a> = BoxStream<'a, Result<Bytes>>;

#[derive(Default, Deserialize)]
#[serde(default)]
struct Parameters {
    path: String,
    username: String,
    signature: String,
    signature_expiration: Option<i64>,
}

pub(super) async fn serve(mut guest: Guest, request: Request) -> Result<Response> {
    let Parameters {
        path,
        username,
        signature,
        ..
    } = Parameters::of(&request)?;
    // A signature covers the user and one path.
    guest.user = Some(username).filter(|it| !it.is_empty());
    let response = match *request.method() {
        Method::GET | Method::HEAD => download(&guest, path).await?,
        Method::POST => Json(upload(&guest, &path, request).await?).into_response(),
        ref other => return Err(unsupported(format_args!("{other} {PATH}"))),
    };
    Ok((
        (!signature.is_empty()).then_some([("access-control-allow-origin", "*")]),
        response,
    )
        .into_response())
}

pub(super) fn check_signature(sandbox: &Sandbox, request: &Request) -> Result<()> {
    let parameters = Parameters::of(request)?;
    if !parameters.is_signed_by(sandbox, request.method()) {
        return Err(invalid_signature());
    }
    match parameters
        .signature_expiration
        .is_some_and(|it| it < (orchestrator_runtime::clock::now_ms() / 1000).cast_signed())
    {
        true => Err(ApiError::new(
            StatusCode::UNAUTHORIZED,
            "signature is already expired",
        )),
        false => Ok(()),
    }
}

/// With `E2B_SANDBOX_URL`, only its signature ties a URL to a sandbox. Tries the running ones.
pub(super) fn find_signer(node: &Node, request: &Request) -> Result<String> {
    let parameters = Parameters::of(request)?;
    let found = node.cluster.known().look(|state| {
        let mut running = state.nodes.keys().flat_map(|it| state.on(*it));
        let vm = running.find(|vm| {
            vm.sandbox()
                .is_some_and(|it| parameters.is_signed_by(it, request.method()))
        })?;
        Some(vm.spec.name.local().to_owned())
    });
    found.ok_or_else(invalid_signature)
}

impl Parameters {
    fn of(request: &Request) -> Result<Self> {
        let Query(it) = Query::<Self>::try_from_uri(request.uri()).map_err(ApiError::invalid)?;
        // A colon would let the signed text split into other fields.
        let is_valid = it.path.len() + it.username.len() <= 4096 && !it.username.contains(':');
        is_valid.then_some(it).ok_or_else(|| {
            ApiError::invalid("the path exceeds 4,096 bytes, or the user has a colon")
        })
    }

    fn is_signed_by(&self, sandbox: &Sandbox, method: &Method) -> bool {
        let operation = if method.is_safe() { "read" } else { "write" };
        let mut signed = format!(
            "{}:{operation}:{}:{}",
            self.path,
            self.username,
            token(sandbox, ACCESS)
        );
        signed.extend(self.signature_expiration.map(|it| format!(":{it}")));
        is_same(
            &format!(
                "v1_{}",
                BASE64_STANDARD_NO_PAD.encode(digest(&SHA256, signed.as_bytes()))
            ),
            &self.signature,
        )
    }
}

/// A later failure breaks the connection, so that a client cannot take a part for the whole file.
async fn download(guest: &Guest, path: String) -> Result<Response> {
    let name = String::from_iter(
        path.rsplit('/')
            .next()
            .unwrap_or_default()
            .bytes()
            .map(|it| format!("%{it:02X}")),
    );
    let mut call = guest.call(Call::Read(path)).await?;
    let body = match call.data().await? {
        Some(first) => {
            let rest = stream::try_unfold(call, |mut call| async {
                Result::Ok(call.data().await?.map(|it| (it, call)))
            });
            Body::from_stream(stream::iter([Ok(first)]).chain(rest))
        }
        None => Body::empty(),
    };
    let headers = [
        ("content-type", "application/octet-stream".to_owned()),
        (
            "content-disposition",
            format!("attachment; filename*=UTF-8''{name}"),
        ),
    ];
    Ok((headers, body).into_response())
}

async fn upload(guest: &Guest, path: &str, request: Request) -> Result<Vec<Value>> {
    let (parts, body) = request.into_parts();
    let attributes = BTreeMap::from_iter(parts.headers.iter().filter_map(|(name, value)| {
        Some((
            name.as_str().strip_prefix("x-metadata-")?.to_owned(),
            String::from_utf8_lossy(value.as_bytes()).into_owned(),
        ))
    }));
    let body = body.into_data_stream().map_err(ApiError::invalid).boxed();
    let body = match text(&parts.headers, "content-encoding") {
        None | Some("identity") => body,
        Some("gzip") => decompress(body),
        Some(other) => return Err(unsupported(format_args!("the content encoding `{other}`"))),
    };
    let Some(Ok(boundary)) = text(&parts.headers, "content-type").map(multer::parse_boundary)
    else {
        return Ok(vec![write(guest, path, &attributes, body).await?]);
    };
    let (mut written, framing) = (Vec::new(), Arc::new(AtomicUsize::new(0)));
    let mut form = multer::Multipart::new(paced(body, Arc::clone(&framing)), boundary);
    while let Some(field) = form.next_field().await.map_err(ApiError::invalid)? {
        if field.name() != Some("file") {
            continue;
        } else if written.len() == if path.is_empty() { FILES_MAX } else { 1 } {
            return Err(ApiError::invalid(
                "upload one file with `path`, or up to 10,000 without",
            ));
        }
        let name = if path.is_empty() {
            file_name(field.file_name().unwrap_or_default())
        } else {
            path.to_owned()
        };
        let content = field
            .map_err(ApiError::invalid)
            .inspect_ok(|_| framing.store(0, Ordering::Relaxed));
        written.push(write(guest, &name, &attributes, content.boxed()).await?);
    }
    Ok(written)
}

async fn write(
    guest: &Guest,
    path: &str,
    attributes: &BTreeMap<String, String>,
    mut content: Chunks<'_>,
) -> Result<Value> {
    let mut call = guest
        .call(Call::Write {
            path: path.to_owned(),
            attributes: attributes.clone(),
        })
        .await?;
    while let Some(chunk) = content.try_next().await? {
        call.send(&chunk).await?;
    }
    let entry: Entry = call.one().await?;
    let path = String::from_iter(entry.path.chars().take(4096));
    Ok(
        json!({"name": path.rsplit('/').next(), "type": "file", "path": path, "metadata": attributes}),
    )
}

/// Undoes the escapes of HTML forms.
fn file_name(escaped: &str) -> String {
    [("%22", "\""), ("%0A", "\n"), ("%0D", "\r"), ("\\\\", "\\")]
        .into_iter()
        .fold(escaped.to_owned(), |name, it| name.replace(it.0, it.1))
}

/// The parser reads ahead for as long as chunks are ready, so this yields before each. It also counts their bytes.
fn paced(body: Chunks<'static>, unparsed: Arc<AtomicUsize>) -> Chunks<'static> {
    let count = move |chunk: Bytes| {
        let fits = unparsed.fetch_add(chunk.len(), Ordering::Relaxed) < FRAMING_BYTES_MAX;
        async move {
            tokio::task::yield_now().await;
            fits.then_some(chunk)
                .ok_or_else(|| ApiError::invalid("the form has over 4 MiB outside its files"))
        }
    };
    // multer 3.1 reports an incomplete form if it meets the first boundary and the end in one poll.
    body.chain(stream::iter([Ok(Bytes::new())]))
        .and_then(count)
        .boxed()
}

/// Each `write` produces at most the decoder's buffer, whatever the compression ratio.
fn decompress(body: Chunks<'static>) -> Chunks<'static> {
    let start = Some((
        body,
        Bytes::new(),
        Box::new(flate2::write::MultiGzDecoder::new(Vec::new())),
    ));
    let chunks = stream::try_unfold(start, |state| async {
        let Some((mut body, mut input, mut decoder)) = state else {
            return Ok(None);
        };
        while input.is_empty() {
            match body.try_next().await? {
                Some(chunk) => input = chunk,
                None => {
                    return Ok(Some((
                        decoder.finish().map_err(ApiError::invalid)?.into(),
                        None,
                    )));
                }
            }
        }
        let used = Some(decoder.write(&input).map_err(ApiError::invalid)?).filter(|it| *it > 0);
        let rest =
            input.slice(used.ok_or_else(|| ApiError::invalid("the gzip data is damaged"))?..);
        Ok(Some((
            std::mem::take(decoder.get_mut()).into(),
            Some((body, rest, decoder)),
        )))
    });
    chunks.boxed()
}

fn invalid_signature() -> ApiError {
    ApiError::new(
        StatusCode::UNAUTHORIZED,
        "the signature is missing, or is not that of a running sandbox",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_form_may_arrive_in_one_chunk() {
        let body = stream::iter([Ok(
            "--b\r\nContent-Disposition: form-data; name=\"file\"\r\n\r\ntext\r\n--b--\r\n".into(),
        )]);
        let mut form = multer::Multipart::new(paced(body.boxed(), Arc::default()), "b");
        assert_eq!(
            form.next_field()
                .await
                .unwrap()
                .unwrap()
                .text()
                .await
                .unwrap(),
            "text"
        );
    }
}
