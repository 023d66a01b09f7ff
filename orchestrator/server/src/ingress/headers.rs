//! Rewrites the headers of proxied messages. Pure.

use std::net::IpAddr;

use hyper::header::{
    CONNECTION, CONTENT_LENGTH, CONTENT_TYPE, COOKIE, FORWARDED, HOST, HeaderName, HeaderValue,
    PROXY_AUTHORIZATION, TE, TRANSFER_ENCODING, UPGRADE,
};
use hyper::http::uri::{Authority, Scheme};
use hyper::{HeaderMap, Method, Request, Version};
use ipnet::IpNet;

use orchestrator_service::ApiError;

const X_FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
const X_REAL_IP: HeaderName = HeaderName::from_static("x-real-ip");

/// Turns a client's request into an HTTP/1.1 request to a guest, and returns the host that it names.
pub(super) fn for_guest<B: hyper::body::Body>(
    request: &mut Request<B>,
    client: IpAddr,
    proxies: &[IpNet],
    scheme: &'static str,
) -> Result<Authority, ApiError> {
    let authority = match (request.uri().authority(), request.headers().get(HOST)) {
        (Some(authority), _) => Some(authority.clone()),
        (None, Some(host)) => host.as_bytes().try_into().ok(),
        (None, None) => Some(Authority::from_static("localhost")),
    };
    let authority = authority
        .filter(|it| !it.as_str().contains('@'))
        .ok_or_else(|| ApiError::invalid("invalid Host header"))?;
    let host = HeaderValue::from_str(authority.as_str()).map_err(ApiError::invalid)?;
    let path = request
        .uri()
        .path_and_query()
        .filter(|_| request.method() != Method::CONNECT);
    *request.uri_mut() = path
        .ok_or_else(|| ApiError::invalid("the request needs a path"))?
        .clone()
        .into();
    *request.version_mut() = Version::HTTP_11;

    if has_dot_segment(request.uri().path()) {
        return Err(ApiError::invalid(
            "the path must not contain a `.` or `..` segment",
        ));
    }
    let is_chunked =
        !request.body().is_end_stream() && request.body().size_hint().exact().is_none();
    let headers = request.headers_mut();
    // After a switch to HTTP/2, the client's requests would bypass the routes.
    let upgrade = headers
        .get(UPGRADE)
        .filter(|it| {
            it.to_str()
                .is_ok_and(|it| !it.to_ascii_lowercase().contains("h2c"))
        })
        .cloned();
    remove_hop_by_hop(headers);
    if is_chunked {
        headers.insert(TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
    }
    if let Some(protocol) = upgrade {
        headers.insert(CONNECTION, HeaderValue::from_static("upgrade"));
        headers.insert(UPGRADE, protocol);
    }
    // HTTP/2 splits the cookies, and HTTP/1.1 allows one header.
    if headers.get_all(COOKIE).iter().nth(1).is_some() {
        let cookies: Vec<&[u8]> = headers
            .get_all(COOKIE)
            .iter()
            .map(HeaderValue::as_bytes)
            .collect();
        headers.insert(
            COOKIE,
            HeaderValue::from_bytes(&cookies.join(&b"; "[..])).map_err(ApiError::invalid)?,
        );
    }
    set_forwarded(headers, client, proxies, scheme, &host);
    headers.insert(HOST, host);
    Ok(authority)
}

/// Only a trusted proxy can tell where a request came from. `X-Real-IP` is then the nearest address that is not one.
fn set_forwarded(
    headers: &mut HeaderMap,
    client: IpAddr,
    proxies: &[IpNet],
    scheme: &'static str,
    host: &HeaderValue,
) {
    let is_trusted = |address: &IpAddr| proxies.iter().any(|it| it.contains(address));
    let text =
        |address: &IpAddr| HeaderValue::try_from(address.to_string()).expect("an address is ASCII");
    headers.remove(X_REAL_IP);
    if is_trusted(&client) {
        let earlier = Vec::from_iter(
            headers
                .get_all(X_FORWARDED_FOR)
                .iter()
                .filter_map(|it| it.to_str().ok())
                .map(str::to_owned),
        );
        let chain = [earlier, vec![client.to_string()]].concat().join(", ");
        let hops = Vec::from_iter(
            chain
                .rsplit(',')
                .map_while(|it| it.trim().parse::<IpAddr>().ok()),
        );
        headers.insert(
            X_REAL_IP,
            text(
                hops.iter()
                    .find(|it| !is_trusted(it))
                    .or(hops.last())
                    .unwrap_or(&client),
            ),
        );
        headers.insert(
            X_FORWARDED_FOR,
            chain.try_into().expect("it is made of header values"),
        );
    } else {
        // Some servers treat `_` as `-`.
        let is_claim = |name: &&HeaderName| {
            *name == FORWARDED
                || name.as_str().starts_with('x')
                    && name.as_str().replace('_', "-").starts_with("x-forwarded-")
        };
        for name in Vec::from_iter(headers.keys().filter(is_claim).cloned()) {
            headers.remove(name);
        }
        headers.insert(X_FORWARDED_FOR, text(&client));
    }
    headers
        .entry(const { HeaderName::from_static("x-forwarded-proto") })
        .or_insert(HeaderValue::from_static(scheme));
    headers
        .entry(const { HeaderName::from_static("x-forwarded-host") })
        .or_insert_with(|| host.clone());
}

/// gRPC-Web is plain HTTP.
pub(super) fn is_grpc<B>(request: &Request<B>) -> bool {
    let subtype = request
        .headers()
        .get(CONTENT_TYPE)
        .and_then(|it| it.as_bytes().strip_prefix(b"application/grpc"));
    request.version() == Version::HTTP_2 && matches!(subtype, Some([] | [b'+' | b';', ..]))
}

/// Turns the result of [`for_guest`] into an HTTP/2 request.
pub(super) fn for_grpc<B>(request: &mut Request<B>, authority: Authority) -> Result<(), ApiError> {
    let mut uri = request.uri().clone().into_parts();
    (uri.scheme, uri.authority) = (Some(Scheme::HTTP), Some(authority));
    *request.uri_mut() = uri.try_into().map_err(ApiError::invalid)?;
    *request.version_mut() = Version::HTTP_2;
    let headers = request.headers_mut();
    headers.remove(HOST);
    headers.remove(TRANSFER_ENCODING);
    headers.insert(TE, HeaderValue::from_static("trailers"));
    Ok(())
}

/// A guest that resolves such a segment would serve a path that no route allows.
fn has_dot_segment(path: &str) -> bool {
    let decoded = || {
        path.to_ascii_lowercase()
            .replace("%2e", ".")
            .replace("%2f", "/")
            .replace("%5c", "/")
    };
    path.contains(['.', '%'])
        && decoded()
            .split(['/', '\\', ';'])
            .any(|it| matches!(it, "." | ".."))
}

/// Removes the headers that apply to one connection (RFC 9110, section 7.6.1).
pub(super) fn remove_hop_by_hop(headers: &mut HeaderMap) {
    if headers.remove(TRANSFER_ENCODING).is_some() {
        headers.remove(CONTENT_LENGTH);
    }
    let listed: Vec<HeaderValue> = headers.get_all(CONNECTION).iter().cloned().collect();
    for name in listed
        .iter()
        .filter_map(|it| it.to_str().ok())
        .flat_map(|it| it.split(','))
    {
        headers.remove(name.trim());
    }
    for name in [CONNECTION, PROXY_AUTHORIZATION, TE, UPGRADE] {
        headers.remove(name);
    }
    headers.remove("keep-alive");
    headers.remove("proxy-connection");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dot_segments_are_found_in_any_encoding() {
        assert!(
            ["/a/../b", "/a/%2E%2e%2Fb", "/a/..;/b", "/."]
                .into_iter()
                .all(has_dot_segment)
        );
        assert!(
            !["/.well-known/a..b", "/a%20b"]
                .into_iter()
                .any(has_dot_segment)
        );
    }

    #[test]
    fn a_trusted_proxy_names_the_client_but_the_client_cannot() {
        let request = Request::get("/")
            .header("x-forwarded-for", "198.51.100.1, 203.0.113.7")
            .header("x-forwarded-for", "192.0.2.10");
        let mut request = request
            .header("x-forwarded-proto", "https")
            .header("x-real-ip", "198.51.100.1")
            .body(String::new())
            .unwrap();
        for_guest(
            &mut request,
            [192, 0, 2, 9].into(),
            &["192.0.2.8/29".parse().unwrap()],
            "http",
        )
        .unwrap();
        assert_eq!(
            ["x-forwarded-for", "x-real-ip", "x-forwarded-proto"].map(|it| &request.headers()[it]),
            [
                "198.51.100.1, 203.0.113.7, 192.0.2.10, 192.0.2.9",
                "203.0.113.7",
                "https"
            ]
        );
    }

    #[test]
    fn a_client_cannot_forge_or_remove_the_forwarding_headers() {
        let mut request = Request::get("https://a.example:8443/x?y")
            .header("host", "b.example")
            .header("connection", "x-forwarded-for, private, upgrade")
            .header("upgrade", "h2c")
            .header("private", "1")
            .header("x-forwarded-for", "192.0.2.9")
            .header("x-forwarded-port", "1")
            .header("x_forwarded_for", "192.0.2.9")
            .header("cookie", "a=1")
            .header("cookie", "b=2")
            .body(String::new())
            .unwrap();
        let authority = for_guest(
            &mut request,
            [192, 0, 2, 1].into(),
            &["192.0.2.8/29".parse().unwrap()],
            "https",
        )
        .unwrap();
        assert_eq!(
            (authority.host(), request.uri().to_string().as_str()),
            ("a.example", "/x?y")
        );
        let mut headers: Vec<_> = request
            .headers()
            .iter()
            .map(|(name, value)| format!("{name}: {}", value.to_str().unwrap()))
            .collect();
        headers.sort();
        assert_eq!(
            headers,
            [
                "cookie: a=1; b=2",
                "host: a.example:8443",
                "x-forwarded-for: 192.0.2.1",
                "x-forwarded-host: a.example:8443",
                "x-forwarded-proto: https"
            ]
        );
    }
}
