//! Converts between HTTP messages and the events and responses of Lambda function URLs (payload format 2.0).

use std::collections::BTreeMap;
use std::error::Error;

use axum::body::Body;
use axum::response::Response;
use base64::Engine as _;
use base64::prelude::{BASE64_STANDARD, BASE64_STANDARD_NO_PAD};
use blixard_api::function::{FunctionRef, PAYLOAD_BYTES_MAX};
use futures_util::{StreamExt as _, TryStreamExt as _};
use hyper::header::{CONTENT_LENGTH, CONTENT_TYPE, SET_COOKIE};
use hyper::http::request::Parts;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::functions::{Event, InvokeError, Origin, Reply};
use orchestrator_runtime::clock::now_ms;

/// A stream of this type starts with its status and headers as JSON, followed by eight zero bytes.
const WITH_PRELUDE: &str = "application/vnd.awslambda.http-integration-response";
const PRELUDE_BYTES_MAX: usize = 64 << 10;
/// An event without its body.
const ENVELOPE_BYTES_MAX: usize = 256 << 10;
const HEADERS_MAX: usize = 1000;

/// Lambda takes numbers and booleans for strings, and strings for those.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Described {
    status_code: Value,
    headers: Option<BTreeMap<String, Value>>,
    multi_value_headers: Option<BTreeMap<String, Value>>,
    cookies: Value,
    body: Value,
    is_base64_encoded: Value,
}

type Result<T, E = Box<dyn Error + Send + Sync>> = std::result::Result<T, E>;

pub fn event(function: FunctionRef, request: &Parts, body: &[u8]) -> Result<Event, InvokeError> {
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
    let header = |name| headers.get(name).map_or("", String::as_str);
    let (text, path, now_ms) = (
        as_text(header("content-type"), body),
        request.uri.path(),
        now_ms(),
    );
    let time = jiff::Timestamp::from_millisecond(now_ms.cast_signed()).unwrap_or_default();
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
            "accountId": "anonymous",
            "apiId": function.name.local(),
            "requestId": id,
            "domainName": header("host"),
            "domainPrefix": header("host").split(['.', ':']).next(),
            "routeKey": "$default",
            "stage": "$default",
            "time": time.strftime("%d/%b/%Y:%H:%M:%S +0000").to_string(),
            "timeEpoch": now_ms,
            "http": {
                "method": request.method.as_str(),
                "path": path,
                "protocol": "HTTP/1.1",
                "sourceIp": headers.get("x-real-ip").or(headers.get("x-forwarded-for")),
                "userAgent": header("user-agent"),
            },
        },
        "isBase64Encoded": text.is_none(),
    });
    if !body.is_empty() {
        event["body"] = text
            .map_or_else(|| BASE64_STANDARD.encode(body), str::to_owned)
            .into();
    }
    Ok(Event {
        id,
        origin: Origin::Http,
        ..Event::new(function, event.to_string().into())?
    })
}

/// A body goes as text if its type says so, unless JSON's escapes would take the event over its limit.
fn as_text<'a>(content_type: &str, body: &'a [u8]) -> Option<&'a str> {
    let kind = content_type
        .split(';')
        .next()
        .unwrap_or_default()
        .trim()
        .to_ascii_lowercase();
    let is_text = kind.is_empty()
        || kind.starts_with("text/")
        || ["json", "xml", "javascript", "urlencoded"]
            .iter()
            .any(|it| kind.ends_with(it));
    let escapes = || {
        let extra = |byte: &u8| match byte {
            b'"' | b'\\' | b'\n' | b'\r' | b'\t' => 1,
            ..b' ' => 5,
            _ => 0,
        };
        body.iter().map(extra).sum::<usize>()
    };
    let fits = || body.len() + escapes() <= PAYLOAD_BYTES_MAX - ENVELOPE_BYTES_MAX;
    std::str::from_utf8(body)
        .ok()
        .filter(|it| it.is_empty() || is_text && fits())
}

/// Whether a result that is not streamed makes a valid response.
pub fn check(result: &[u8]) -> Result<(), String> {
    parse(result).map(drop).map_err(|error| error.to_string())
}

/// The response to a HEAD request keeps the function's `Content-Length`.
pub async fn response(reply: Reply, is_head: bool) -> Result<Response> {
    let mut response = match reply.head.stream.as_deref() {
        Some(WITH_PRELUDE) => {
            let (described, body) = split_prelude(reply.body).await?;
            build(described, body, "application/octet-stream")?
        }
        Some(content_type) => build(Described::default(), reply.body, content_type)?,
        None => parse(&axum::body::to_bytes(reply.body, PAYLOAD_BYTES_MAX).await?)?,
    };
    if !is_head {
        response.headers_mut().remove(CONTENT_LENGTH);
    }
    Ok(response)
}

/// A result without a `statusCode` becomes a JSON body.
fn parse(result: &[u8]) -> Result<Response> {
    let keys = serde_json::from_slice::<BTreeMap<String, serde::de::IgnoredAny>>(result);
    if !keys.is_ok_and(|it| it.contains_key("statusCode")) {
        return build(
            Described::default(),
            result.to_vec().into(),
            "application/json",
        );
    }
    let mut described: Described = serde_json::from_slice(result)?;
    let mut body = text(described.body.take()).into_bytes();
    if text(described.is_base64_encoded.take()).eq_ignore_ascii_case("true") {
        body.retain(|it| !it.is_ascii_whitespace() && *it != b'=');
        body = BASE64_STANDARD_NO_PAD
            .decode(body)
            .map_err(|error| format!("`body` is not Base64: {error}"))?;
    }
    build(described, body.into(), "text/plain; charset=utf-8")
}

fn build(described: Described, body: Body, content_type: &str) -> Result<Response> {
    let status = match text(described.status_code).trim().trim_end_matches(".0") {
        "" => 200,
        text => text
            .parse()
            .ok()
            .filter(|it: &u16| (200..600).contains(it))
            .ok_or("`statusCode` must be 200 to 599")?,
    };
    let (mut single, lists) = (
        described.headers.unwrap_or_default(),
        described.multi_value_headers.unwrap_or_default(),
    );
    single.retain(|name, _| !lists.keys().any(|it| it.eq_ignore_ascii_case(name)));
    let all = single
        .into_iter()
        .chain(lists)
        .chain([(SET_COOKIE.to_string(), described.cookies)]);
    let headers = all.flat_map(|(name, values)| {
        let values = match values {
            Value::Null => Vec::new(),
            Value::Array(values) => values,
            value => vec![value],
        };
        values.into_iter().map(move |it| (name.clone(), text(it)))
    });
    let mut response = headers
        .take(HEADERS_MAX)
        .fold(Response::builder().status(status), |it, (name, value)| {
            it.header(name, value)
        })
        .body(body)?;
    response
        .headers_mut()
        .entry(CONTENT_TYPE)
        .or_insert(content_type.parse()?);
    Ok(response)
}

async fn split_prelude(body: Body) -> Result<(Described, Body)> {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_content_type_decides_whether_a_body_is_text() {
        assert_eq!(
            as_text("application/ld+json; charset=utf-8", b"{}"),
            Some("{}")
        );
        assert_eq!(as_text("application/octet-stream", b"abc"), None);
        assert_eq!(as_text("text/plain", &vec![0; 2 << 20]), None);
    }

    #[test]
    fn responses_are_read_as_leniently_as_lambda_reads_them() {
        let result = json!({
            "statusCode": "201", "isBase64Encoded": "true", "body": "YQ\n", "cookies": ["a=1"],
            "headers": {"x-count": 2, "x-none": null, "Vary": "a"}, "multiValueHeaders": {"vary": ["b", "c"]},
        });
        let response = parse(result.to_string().as_bytes()).unwrap();
        let headers = response
            .headers()
            .iter()
            .map(|it| format!("{}: {}", it.0, it.1.to_str().unwrap()));
        assert_eq!(response.status(), 201);
        assert_eq!(
            Vec::from_iter(headers)[..4],
            ["x-count: 2", "vary: b", "vary: c", "set-cookie: a=1"]
        );
        for wrong in [
            json!({"statusCode": "ok"}),
            json!({"statusCode": 200, "headers": {"a": "\n"}}),
        ] {
            check(wrong.to_string().as_bytes()).unwrap_err();
        }
    }
}
