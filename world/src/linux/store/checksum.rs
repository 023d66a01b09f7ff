//! Protects large uploads over plain HTTP by CRC64-NVME instead of a signed SHA-256, which takes far more CPU time.
//!
//! Some stores ignore the checksum, so it is used only after a store has rejected a damaged body. Gateways behind one
//! address may differ, so each response must also repeat the checksum.

use std::sync::atomic::{AtomicBool, Ordering};

use object_store::aws::{AmazonS3, AmazonS3Builder, Checksum};
use object_store::client::HttpRequest;
use object_store::path::Path;
use object_store::{ObjectStore as _, PutOptions, PutResult};

use super::failure::{Access, Failure, http_status};

pub(super) const HEADER: &str = "x-amz-checksum-crc64nvme";
const BODY_BYTES_MIN: usize = 256 << 10;

#[derive(Debug)]
pub(super) struct Checksummed {
    client: AmazonS3,
    is_verified: AtomicBool,
}

/// Marks the probe's request, whose body is replaced after its checksum is computed.
#[derive(Clone, Copy)]
struct Damage;

/// Marks a response that repeats its request's checksum.
#[derive(Clone, Copy)]
pub(super) struct Confirmed;

pub(super) enum Upload {
    Done(object_store::Result<PutResult>),
    /// The stored object may be damaged.
    Unconfirmed(PutResult),
    NeedsSignature,
}

impl Checksummed {
    pub(super) fn new(builder: AmazonS3Builder) -> object_store::Result<Self> {
        let client = builder
            .with_unsigned_payload(true)
            .with_checksum_algorithm(Checksum::CRC64NVME)
            .build()?;
        Ok(Self {
            client,
            is_verified: AtomicBool::new(false),
        })
    }

    /// Overwrites the object, and returns the number of requests. A store that lacks the algorithm may reject an intact body too.
    pub(super) async fn probe(&self, path: &Path) -> u32 {
        let put = |options| self.client.put_opts(path, "checksum".into(), options);
        let mut damaged = PutOptions::default();
        damaged.extensions.insert(Damage);
        let is_accepted = put(PutOptions::default())
            .await
            .is_ok_and(|it| is_confirmed(&it));
        let is_verified = is_accepted
            && put(damaged)
                .await
                .is_err_and(|it| http_status(&it) == Some(400));
        self.is_verified.store(is_verified, Ordering::Relaxed);
        1 + u32::from(is_accepted)
    }

    /// After one response that casts doubt on the store's support, all later uploads need a signature.
    pub(super) async fn put(
        &self,
        path: &Path,
        body: &bytes::Bytes,
        options: &PutOptions,
    ) -> Upload {
        if body.len() < BODY_BYTES_MIN || !self.is_verified.load(Ordering::Relaxed) {
            return Upload::NeedsSignature;
        }
        let doubtful = match self
            .client
            .put_opts(path, body.clone().into(), options.clone())
            .await
        {
            Ok(put) if !is_confirmed(&put) => Upload::Unconfirmed(put),
            Err(error)
                if matches!(http_status(&error), Some(400 | 403 | 501))
                    && Failure::of(Access::Write, &error).kind != Access::Write.unclear() =>
            {
                Upload::NeedsSignature
            }
            outcome => return Upload::Done(outcome),
        };
        self.is_verified.store(false, Ordering::Relaxed);
        doubtful
    }
}

fn is_confirmed(put: &PutResult) -> bool {
    put.extensions.get::<Confirmed>().is_some()
}

pub(super) fn damage_if_probe(request: &mut HttpRequest) {
    if request.extensions().get::<Damage>().is_some() {
        *request.body_mut() = vec![0; request.body().content_length()].into();
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::super::cloud::Cloud;
    use super::super::{StoreConfig, StoreOptions};

    /// A success that does not repeat the checksum.
    const IGNORED: u16 = 201;

    /// Probes a store that sends these statuses, and uploads twice. Returns whether each request had an unsigned body.
    async fn unsigned_requests(statuses: &[u16]) -> Vec<bool> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let config = StoreConfig {
            endpoint: Some(format!("http://{}", listener.local_addr().unwrap())),
            region: Some("test".to_owned()),
            access_key_id: Some("id".to_owned()),
            secret_access_key: Some("secret".to_owned()),
            allow_http: true,
            ..StoreConfig::new("s3://bucket")
        };
        let (cloud, mut unsigned) = (
            Cloud::open(&config, &StoreOptions::default()).unwrap(),
            Vec::new(),
        );
        let client = async {
            cloud.probe_checksums("probe").await.ok();
            for key in ["first", "second"] {
                assert!(cloud.create(key, vec![1; 1 << 20].into()).await.is_ok());
            }
        };
        let server = async {
            for status in statuses.iter().chain(&[200; 9]) {
                let (mut stream, mut head) = (listener.accept().await.unwrap().0, String::new());
                while !head.ends_with("\r\n\r\n") {
                    head.push(stream.read_u8().await.unwrap().into());
                }
                let is_probe = head.contains("/probe");
                stream
                    .read_exact(&mut vec![0; if is_probe { 8 } else { 1 << 20 }])
                    .await
                    .unwrap();
                unsigned.extend((!is_probe).then(|| head.contains("UNSIGNED-PAYLOAD")));
                let echo = head
                    .lines()
                    .find(|it| it.starts_with(super::HEADER) && *status == 200)
                    .unwrap_or("A: b");
                let response = format!(
                    "HTTP/1.1 {status} X\r\n{echo}\r\nETag: \"e\"\r\nConnection: close\r\nContent-Length: 0\r\n\r\n"
                );
                stream.write_all(response.as_bytes()).await.unwrap();
            }
        };
        futures_util::future::select(Box::pin(client), Box::pin(server)).await;
        unsigned
    }

    #[tokio::test]
    async fn only_a_store_that_verifies_the_checksum_gets_unsigned_bodies() {
        assert_eq!(unsigned_requests(&[200, 400]).await, [true; 2]);
        for probe in [&[200, 200][..], &[400], &[IGNORED], &[200, 500]] {
            assert_eq!(unsigned_requests(probe).await, [false; 2], "{probe:?}");
        }
    }

    #[tokio::test]
    async fn an_upload_that_is_not_confirmed_is_repeated_with_a_signature() {
        for status in [IGNORED, 400, 501] {
            assert_eq!(
                unsigned_requests(&[200, 400, status]).await,
                [true, false, false],
                "{status}"
            );
        }
    }
}
