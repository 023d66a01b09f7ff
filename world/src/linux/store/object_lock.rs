//! A bucket with Object Lock refuses a PUT that has no checksum header, with an error code that has other causes too. So such a
//! PUT is repeated once with `Content-MD5`. Once only that has helped several times in a row, all later ones have the header.

use std::sync::atomic::{AtomicU32, Ordering};

use base64::Engine as _;
use hyper::header::HeaderValue;
use hyper::{Method, StatusCode};
use md5::{Digest as _, Md5};
use object_store::client::{HttpError, HttpRequest, HttpResponse};

/// A single refusal may have another cause, and MD5 is too slow to use without need.
const REFUSALS_MAX: u32 = 3;
/// The error codes of S3 and MinIO for a missing checksum.
const CODES: [&str; 2] = [
    "<Code>InvalidRequest</Code>",
    "<Code>MissingContentMD5</Code>",
];
const CONTENT_MD5: &str = "content-md5";
/// Only S3's signature leaves a header unsigned that is added afterwards.
const SIGNED_FOR_S3: &str = "x-amz-content-sha256";

#[derive(Debug, Default)]
pub(super) struct ObjectLock {
    /// Consecutive PUTs that succeeded only with the header.
    refusals: AtomicU32,
}

impl ObjectLock {
    pub(super) async fn send<F>(
        &self,
        request: HttpRequest,
        send: impl Fn(HttpRequest) -> F,
    ) -> Result<HttpResponse, HttpError>
    where
        F: Future<Output = Result<HttpResponse, HttpError>>,
    {
        let headers = request.headers();
        let has_checksum = headers
            .keys()
            .any(|it| it.as_str().starts_with("x-amz-checksum-"));
        if request.method() != Method::PUT || has_checksum || !headers.contains_key(SIGNED_FOR_S3) {
            return send(request).await;
        }
        let is_unsure = self.refusals.load(Ordering::Relaxed) < REFUSALS_MAX;
        if is_unsure {
            let response = send(request.clone()).await?;
            if response.status().is_success() {
                self.refusals.store(0, Ordering::Relaxed);
            }
            if response.status() != StatusCode::BAD_REQUEST {
                return Ok(response);
            }
            let (head, body) = response.into_parts();
            let body = body.bytes().await?;
            let error = String::from_utf8_lossy(&body);
            if !CODES.iter().any(|code| error.contains(code)) {
                return Ok(HttpResponse::from_parts(head, body.into()));
            }
        }

        let response = send(with_md5(request).await).await?;
        if is_unsure && response.status().is_success() {
            self.refusals.fetch_add(1, Ordering::Relaxed);
        }
        Ok(response)
    }
}

async fn with_md5(mut request: HttpRequest) -> HttpRequest {
    let (mut md5, mut body) = (Md5::new(), request.body().clone());
    while let Some(Ok(frame)) = http_body_util::BodyExt::frame(&mut body).await {
        md5.update(frame.data_ref().map_or(&[][..], |it| it));
    }
    let digest = base64::engine::general_purpose::STANDARD.encode(md5.finalize());
    let digest = HeaderValue::from_str(&digest).expect("Base64 is ASCII");
    request.headers_mut().insert(CONTENT_MD5, digest);
    request
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[tokio::test]
    async fn only_the_first_puts_to_a_locked_bucket_are_sent_twice() {
        let (lock, sent) = (ObjectLock::default(), Cell::new(0));
        let bucket = |request: HttpRequest| {
            sent.update(|it| it + 1);
            let mut response = HttpResponse::new(CODES[0].to_owned().into());
            if request
                .headers()
                .get(CONTENT_MD5)
                .is_none_or(|it| it != "kAFQmDzST7DWlj99KOF/cg==")
            {
                *response.status_mut() = StatusCode::BAD_REQUEST;
            }
            std::future::ready(Ok(response))
        };
        for expected in [2, 4, 6, 7] {
            let put = hyper::Request::put("/key").header(SIGNED_FOR_S3, "UNSIGNED-PAYLOAD");
            let response = lock.send(put.body(b"abc".to_vec().into()).unwrap(), bucket);
            assert!(response.await.unwrap().status().is_success());
            assert_eq!(sent.get(), expected);
        }
    }
}
