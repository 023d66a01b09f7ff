//! Verifies AWS Signature Version 4, with the credentials that [`lambda::access_key`] derives from an API token.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use aws_sigv4::http_request::{SignableBody, SignableRequest, SigningSettings, sign};
use aws_sigv4::sign::v4::SigningParams;
use axum::extract::{Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, Method};
use axum::middleware::Next;
use axum::response::Response;
use blixard_api::function::{PAYLOAD_BYTES_MAX, SecretValue};
use blixard_api::lambda;

use super::{error_response, is_same, read_body, text};
use orchestrator_runtime::clock::now_ms;
use orchestrator_service::{ApiError, Caller, Node};

/// As at AWS. It limits the replay of a request.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(15 * 60);
/// A zip file of 50 MiB, in Base64.
const UPLOAD_BYTES_MAX: usize = 70 << 20;

pub(super) fn access_key(headers: &HeaderMap) -> Option<&str> {
    field(headers, "Credential=")?.split('/').next()
}

fn field<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    text(headers, "authorization")?
        .split_once(name)?
        .1
        .split([',', ' '])
        .next()
}

/// Gives the request its [`Caller`], and the token as a [`SecretValue`].
pub(super) async fn verify(node: State<Node>, request: Request, next: Next) -> Response {
    match authenticate(&node, request).await {
        Ok(request) => next.run(request).await,
        Err(error) => error_response(error),
    }
}

async fn authenticate(node: &Node, request: Request) -> Result<Request, ApiError> {
    let (mut parts, body) = request.into_parts();
    let unknown = || {
        ApiError::forbidden(
            "the access key's token is unknown, expired or revoked; get one from `blixard token create --aws`",
        )
    };
    let id = access_key(&parts.headers).unwrap_or_default();
    let find = |state: &orchestrator_state::State| {
        lambda::token(id, state.tenancy.tokens.keys().map(String::as_str))
    };
    let token = match node.cluster.known().look(find) {
        Some(token) => token,
        None => node.read(find).await?.ok_or_else(unknown)?,
    };
    let is_upload = parts.method != Method::GET && !parts.uri.path().ends_with("invocations");
    let body = read_body(
        body,
        if is_upload {
            UPLOAD_BYTES_MAX
        } else {
            PAYLOAD_BYTES_MAX
        },
    )
    .await?;
    check(&parts, &body, &token, now_ms()).map_err(ApiError::forbidden)?;
    // The read is linearizable, so a revocation takes effect on all nodes at once.
    let caller = node
        .read(|state| Caller::with_secret(state, &token))
        .await?
        .ok_or_else(unknown)?;
    parts.extensions.insert(caller);
    parts.extensions.insert(SecretValue(token));
    Ok(Request::from_parts(parts, body.into()))
}

fn check(request: &Parts, body: &[u8], secret: &str, now_ms: u64) -> Result<(), &'static str> {
    let date = text(&request.headers, "x-amz-date")
        .and_then(|it| jiff::civil::DateTime::strptime("%Y%m%dT%H%M%SZ", it).ok());
    let time = date.and_then(|it| jiff::tz::Offset::UTC.to_timestamp(it).ok());
    let time = time
        .filter(|it| {
            u128::from(it.as_millisecond().abs_diff(now_ms.cast_signed()))
                <= CLOCK_SKEW_MAX.as_millis()
        })
        .ok_or(
            "the signature's time is more than 15 minutes from this node's; check both clocks",
        )?;
    let expected = signature(
        request,
        body,
        secret,
        UNIX_EPOCH + time.as_duration().unsigned_abs(),
    );
    match expected.zip(field(&request.headers, "Signature=")) {
        Some((expected, sent)) if is_same(&expected, sent) => Ok(()),
        _ => Err("the signature is wrong; check the secret access key"),
    }
}

fn signature(request: &Parts, body: &[u8], secret: &str, time: SystemTime) -> Option<String> {
    let mut scope = field(&request.headers, "Credential=")?.split('/');
    let (id, region) = (scope.next()?, scope.nth(1)?);
    let identity = aws_credential_types::Credentials::new(id, secret, None, None, "token").into();
    let mut settings = SigningSettings::default();
    settings.excluded_headers = None;
    let parameters = SigningParams::builder()
        .identity(&identity)
        .region(region)
        .name("lambda")
        .time(time)
        .settings(settings)
        .build()
        .ok()?
        .into();
    // HTTP/2 has the host in the URI.
    let host = text(&request.headers, "host").or(request.uri.authority().map(|it| it.as_str()))?;
    let names = field(&request.headers, "SignedHeaders=")?
        .split(';')
        .filter(|it| *it != "host");
    let headers = names.flat_map(|name| {
        request
            .headers
            .get_all(name)
            .into_iter()
            .filter_map(move |it| Some((name, it.to_str().ok()?)))
    });
    let url = format!("https://{host}{}", request.uri.path_and_query()?);
    let signable = SignableRequest::new(
        request.method.as_str(),
        url,
        headers.chain([("host", host)]),
        SignableBody::Bytes(body),
    )
    .ok()?;
    Some(sign(signable, &parameters).ok()?.signature().to_owned())
}
