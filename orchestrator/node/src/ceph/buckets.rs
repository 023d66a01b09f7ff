//! Application buckets on radosgw. Each has its own user, who can create no other bucket.

use std::io;

use aws_credential_types::Credentials;
use aws_sigv4::http_request::{
    PayloadChecksumKind, SignableBody, SignableRequest, SigningSettings, sign,
};
use aws_sigv4::sign::v4::SigningParams;
use blixard_api::model::Name;
use blixard_api::storage::BucketSpec;
use serde_json::Value;

use super::{ABSENT, COMMAND_WAIT_MAX, COPY_WAIT_MAX, Ceph, EXISTS, items, text};
use orchestrator_runtime::program::tolerate;

impl Ceph {
    /// Returns the access key ID, the secret access key and the endpoint.
    pub async fn put_bucket(&self, spec: &BucketSpec) -> io::Result<[String; 3]> {
        let endpoint = self.connection.s3_endpoint.as_deref().ok_or_else(|| {
            io::Error::other(
                "buckets need radosgw; run `blixard storage connect` with --s3-endpoint",
            )
        })?;
        let (name, uid, endpoint) = (
            spec.name.local(),
            user(&spec.name),
            endpoint.trim_end_matches('/'),
        );
        tolerate(
            &[EXISTS],
            self.run(&format!(
                "radosgw-admin user create --uid {uid} --display-name {name} --max-buckets 1"
            ))
            .await,
        )?;
        let (key, url) = (
            self.json(&format!("radosgw-admin user info --uid {uid}"))
                .await?["keys"][0]
                .take(),
            format!("{endpoint}/{name}"),
        );
        if items(
            &self
                .json(&format!("radosgw-admin bucket list --uid {uid}"))
                .await?,
        )
        .is_empty()
        {
            request(&key, "PUT", &url, "").await?;
        }

        let (versioning, lifecycle) = (format!("{url}?versioning="), format!("{url}?lifecycle="));
        if spec.versioning
            || request(&key, "GET", &versioning, "")
                .await?
                .contains("Enabled")
        {
            let status = if spec.versioning {
                "Enabled"
            } else {
                "Suspended"
            };
            request(
                &key,
                "PUT",
                &versioning,
                &format!(
                    "<VersioningConfiguration><Status>{status}</Status></VersioningConfiguration>"
                ),
            )
            .await?;
        }
        let current = spec
            .expire_days
            .map(|it| format!("<Expiration><Days>{it}</Days></Expiration>"));
        let old = spec.expire_versions_days.map(|it| format!("<NoncurrentVersionExpiration><NoncurrentDays>{it}</NoncurrentDays></NoncurrentVersionExpiration>"));
        match current.into_iter().chain(old).collect::<String>().as_str() {
            "" => request(&key, "DELETE", &lifecycle, "").await?,
            rules => request(&key, "PUT", &lifecycle, &format!("<LifecycleConfiguration><Rule><ID>blixard</ID><Filter><Prefix></Prefix></Filter><Status>Enabled</Status>{rules}</Rule></LifecycleConfiguration>")).await?,
        };
        Ok([text(&key["access_key"]), text(&key["secret_key"]), endpoint].map(str::to_owned))
    }

    /// Deletes the bucket with all its objects.
    pub async fn delete_bucket(&self, name: &Name) -> io::Result<()> {
        tolerate(
            &[ABSENT],
            self.run_with(
                &format!("radosgw-admin user rm --uid {} --purge-data", user(name)),
                &[],
                COPY_WAIT_MAX,
            )
            .await,
        )
        .map(drop)
    }
}

async fn request(key: &Value, method: &str, url: &str, body: &str) -> io::Result<String> {
    let sent = async {
        let identity = Credentials::new(
            text(&key["access_key"]),
            text(&key["secret_key"]),
            None,
            None,
            "radosgw",
        )
        .into();
        let mut settings = SigningSettings::default();
        settings.payload_checksum_kind = PayloadChecksumKind::XAmzSha256;
        let now = std::time::UNIX_EPOCH
            + std::time::Duration::from_millis(orchestrator_runtime::clock::now_ms());
        let parameters = SigningParams::builder()
            .identity(&identity)
            .region("us-east-1")
            .name("s3")
            .time(now)
            .settings(settings)
            .build()?
            .into();
        let signable = SignableRequest::new(
            method,
            url,
            std::iter::empty(),
            SignableBody::Bytes(body.as_bytes()),
        )?;
        let mut request = hyper::Request::builder()
            .method(method)
            .uri(url)
            .header("content-length", body.len())
            .body(body.to_owned())?;
        sign(signable, &parameters)?
            .into_parts()
            .0
            .apply_to_request_http1x(&mut request);
        let client = reqwest::Client::builder()
            .timeout(COMMAND_WAIT_MAX)
            .build()?;
        Ok::<_, Box<dyn std::error::Error + Send + Sync>>(
            client
                .execute(request.try_into()?)
                .await?
                .error_for_status()?
                .text()
                .await?,
        )
    };
    sent.await
        .map_err(|error| io::Error::other(format!("{method} {url}: {error}")))
}

/// A namespace is a radosgw tenant, which has its own bucket names. The name of a tenant cannot contain `-`.
fn user(bucket: &Name) -> String {
    let tenant = bucket
        .qualifier()
        .map(|it| format!("{}$", it.replace('-', "_")));
    format!("{}blixard.{}", tenant.unwrap_or_default(), bucket.local())
}
