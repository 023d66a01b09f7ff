//! Converts between HTTP messages and the events and responses of Lambda function URLs (payload format 2.0).

use std::collections::BTreeMap;
use std::error::Error;

use axum::body::Body;
use axum::response::Response;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use blixard_api::function::{FunctionRef, PAYLOAD_BYTES_MAX};
use futures_util::{StreamExt as _, TryStreamExt as _};
use hyper::header::{CONTENT_LENGTH, CONTENT_TYPE, SET_COOKIE};
use hyper::http::request::Parts;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::clock::now_ms;
use crate::functions::{Event, InvokeError, Reply};

/// A stream of this type starts with its status and headers as JSON, followed by eight zero bytes.
const WITH_PRELUDE: &str = "application/vnd.awslambda.http-integration-response";
const PRELUDE_BYTES_MAX: usize = 64 << 10;

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Described {
    status_code: Option<u16>,
    headers: Option<BTreeMap<String, Value>>,
    cookies: Option<Vec<String>>,
    body: Value,
    is_base64_encoded: bool,
}

pub(crate) fn event(
    function: FunctionRef,
    request: &Parts,
    body: &[u8],
) -> Result<Event, InvokeError> {
    let id = Event::new(function.clone(), "".into())?.id;
    let mut headers = joined(request.headers.iter().map(|(name, value)| {
        (
            name.to_string(),
            String::from_utf8_lossy(value.as_bytes()).into_owned(),
        )
    }));
    let cookies: Option<Vec<String>> = headers
        .remove("cookie")
        .map(|it| it.split(';').map(|it| it.trim().to_owned()).collect());
    let query = axum::extract::Query::<Vec<(String, String)>>::try_from_uri(&request.uri)
        .map(|it| joined(it.0))
        .unwrap_or_default();
    let (text, path) = (std::str::from_utf8(body), request.uri.path());
    let mut event = json!({
        "type": "http",
        "version": "2.0",
        "routeKey": "$default",
        "rawPath": path,
        "rawQueryString": request.uri.query().unwrap_or_default(),
        "queryStringParameters": query,
        "headers": headers,
        "cookies": cookies.unwrap_or_default(),
        "requestContext": {
            "requestId": id,
            "domainName": headers.get("host"),
            "routeKey": "$default",
            "stage": "$default",
            "timeEpoch": now_ms(),
            "http": {
                "method": request.method.as_str(),
                "path": path,
                "protocol": "HTTP/1.1",
                "sourceIp": headers.get("x-real-ip").or(headers.get("x-forwarded-for")),
                "userAgent": headers.get("user-agent"),
            },
        },
        "isBase64Encoded": text.is_err(),
    });
    if !body.is_empty() {
        event["body"] = text
            .map_or_else(|_| BASE64_STANDARD.encode(body), str::to_owned)
            .into();
    }
    Ok(Event {
        id,
        ..Event::new(function, event.to_string().into())?
    })
}

/// A result without a `statusCode` becomes a JSON body.
pub(crate) async fn response(reply: Reply) -> Result<Response, Box<dyn Error + Send + Sync>> {
    let (described, body, content_type) = match reply.head.stream.as_deref() {
        Some(WITH_PRELUDE) => split_prelude(reply.body)
            .await
            .map(|(described, body)| (described, body, "application/octet-stream"))?,
        Some(content_type) => (Described::default(), reply.body, content_type),
        None => {
            let bytes = axum::body::to_bytes(reply.body, PAYLOAD_BYTES_MAX).await?;
            match serde_json::from_slice::<BTreeMap<String, serde::de::IgnoredAny>>(&bytes)
                .is_ok_and(|it| it.contains_key("statusCode"))
            {
                true => {
                    let mut described: Described = serde_json::from_slice(&bytes)?;
                    let body = text(described.body.take());
                    let body = if described.is_base64_encoded {
                        BASE64_STANDARD.decode(body)?
                    } else {
                        body.into()
                    };
                    (described, body.into(), "text/plain; charset=utf-8")
                }
                false => (Described::default(), bytes.into(), "application/json"),
            }
        }
    };
    let status = Some(described.status_code.unwrap_or(200))
        .filter(|it| (200..600).contains(it))
        .ok_or("`statusCode` must be 200 to 599")?;
    let headers = described
        .headers
        .into_iter()
        .flatten()
        .map(|(name, value)| (name, text(value)));
    let cookies = described
        .cookies
        .into_iter()
        .flatten()
        .map(|it| (SET_COOKIE.to_string(), it));
    let mut response = headers
        .chain(cookies)
        .take(1000)
        .fold(Response::builder().status(status), |it, (name, value)| {
            it.header(name, value)
        })
        .body(body)?;
    response.headers_mut().remove(CONTENT_LENGTH);
    response
        .headers_mut()
        .entry(CONTENT_TYPE)
        .or_insert(content_type.parse()?);
    Ok(response)
}

async fn split_prelude(body: Body) -> Result<(Described, Body), Box<dyn Error + Send + Sync>> {
    let (mut chunks, mut start) = (body.into_data_stream(), Vec::new());
    while start.len() < PRELUDE_BYTES_MAX
        && let Some(chunk) = chunks.try_next().await?
    {
        start.extend(chunk);
        if let Some(end) = start.windows(8).position(|it| it == [0; 8]) {
            let rest = futures_util::stream::iter([Ok(start.split_off(end + 8).into())]);
            return Ok((
                serde_json::from_slice(&start[..end])?,
                Body::from_stream(rest.chain(chunks)),
            ));
        }
    }
    Err("the stream has no prelude".into())
}

fn text(value: Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text,
        other => other.to_string(),
    }
}

/// Joins the values of a repeated name with commas.
fn joined(pairs: impl IntoIterator<Item = (String, String)>) -> BTreeMap<String, String> {
    let mut map = BTreeMap::<String, String>::new();
    for (name, value) in pairs {
        map.entry(name)
            .and_modify(|it| it.extend([",", &value]))
            .or_insert(value);
    }
    map
}
