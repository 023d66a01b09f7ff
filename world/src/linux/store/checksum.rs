//! Protects large uploads over plain HTTP by CRC64-NVME instead of a signed SHA-256, which takes far more CPU time.
//!
//! Some stores ignore the checksum, so it is used only after a store has rejected a damaged body. Roots keep their
//! signature, and have the hashes of all other objects.

use std::sync::atomic::{AtomicBool, Ordering};

use object_store::aws::{AmazonS3, AmazonS3Builder, Checksum};
use object_store::client::HttpRequest;
use object_store::path::Path;
use object_store::{ObjectStore, PutOptions};

use super::failure::http_status;

const BODY_BYTES_MIN: usize = 256 << 10;

#[derive(Debug)]
pub(super) struct Checksummed {
    client: AmazonS3,
    is_verified: AtomicBool,
}

/// Marks the probe's request, whose body is replaced after its checksum is computed.
#[derive(Clone, Copy)]
struct Damage;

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

    /// Overwrites the object. A store that does not know the algorithm may reject both requests.
    pub(super) async fn probe(&self, path: &Path) {
        let put = |options| self.client.put_opts(path, "checksum".into(), options);
        let mut damaged = PutOptions::default();
        damaged.extensions.insert(Damage);
        let is_verified = put(PutOptions::default()).await.is_ok()
            && put(damaged)
                .await
                .is_err_and(|it| http_status(&it) == Some(400));
        self.is_verified.store(is_verified, Ordering::Relaxed);
    }

    pub(super) fn client_for(&self, body_bytes: usize) -> Option<&dyn ObjectStore> {
        (body_bytes >= BODY_BYTES_MIN && self.is_verified.load(Ordering::Relaxed))
            .then_some(&self.client)
    }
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

    /// Returns the head of a large upload to a store that has responded to the probe with these statuses.
    async fn upload_after_probe(to_intact: u16, to_damaged: u16) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let config = StoreConfig {
            endpoint: Some(format!("http://{}", listener.local_addr().unwrap())),
            region: Some("test".to_owned()),
            access_key_id: Some("id".to_owned()),
            secret_access_key: Some("secret".to_owned()),
            allow_http: true,
            ..StoreConfig::new("s3://bucket")
        };
        let cloud = Cloud::open(&config, &StoreOptions::default()).unwrap();
        let client = async {
            cloud.probe_checksums("probe").await.ok();
            cloud.create("segment", vec![1; 1 << 20].into()).await.ok();
        };
        let server = async {
            loop {
                let (mut stream, mut head) = (listener.accept().await.unwrap().0, String::new());
                while !head.ends_with("\r\n\r\n") {
                    head.push(stream.read_u8().await.unwrap().into());
                }
                if head.contains("/segment") {
                    return head;
                }
                let status = if stream.read_u64().await.unwrap() == 0 {
                    to_damaged
                } else {
                    to_intact
                };
                let response = format!(
                    "HTTP/1.1 {status} X\r\nETag: \"e\"\r\nConnection: close\r\nContent-Length: 0\r\n\r\n"
                );
                stream.write_all(response.as_bytes()).await.unwrap();
            }
        };
        futures_util::future::join(Box::pin(client), Box::pin(server))
            .await
            .1
    }

    #[tokio::test]
    async fn only_a_store_that_verifies_the_checksum_gets_unsigned_bodies() {
        for (to_intact, to_damaged, is_used) in [
            (200, 400, true),
            (200, 200, false),
            (400, 400, false),
            (200, 500, false),
        ] {
            let head = upload_after_probe(to_intact, to_damaged).await;
            let has = ["UNSIGNED-PAYLOAD", "x-amz-checksum-crc64nvme"].map(|it| head.contains(it));
            assert_eq!(has, [is_used; 2], "{to_intact}, {to_damaged}: {head}");
        }
    }
}
