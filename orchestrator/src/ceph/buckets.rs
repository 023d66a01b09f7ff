//! Application buckets on radosgw. Each has its own user, who can create no other bucket.

use std::io;

use blixard_api::model::Name;
use blixard_api::storage::BucketSpec;
use serde_json::Value;
use tokio::process::Command;

use super::{ABSENT, COMMAND_WAIT_MAX, COPY_WAIT_MAX, Ceph, EXISTS, items, text};
use crate::program::{self, tolerate};

impl Ceph {
    /// Returns the access key ID, the secret access key and the endpoint.
    pub(crate) async fn put_bucket(&self, spec: &BucketSpec) -> io::Result<[String; 3]> {
        let endpoint = self.connection.s3_endpoint.as_deref().ok_or_else(|| {
            io::Error::other(
                "buckets need radosgw; run `blixard storage connect` with --s3-endpoint",
            )
        })?;
        let (name, uid, endpoint) = (&spec.name, user(&spec.name), endpoint.trim_end_matches('/'));
        tolerate(
            &[EXISTS],
            self.run(&format!(
                "radosgw-admin user create --uid {uid} --display-name {uid} --max-buckets 1"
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
        // curl signs a query parameter correctly only with its `=`.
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
    pub(crate) async fn delete_bucket(&self, name: &Name) -> io::Result<()> {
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
    let mut curl = Command::new("curl");
    curl.args([
        "--disable",
        "--silent",
        "--show-error",
        "--fail",
        "--globoff",
        "--config",
        "-",
        "--aws-sigv4",
        "aws:amz:us-east-1:s3",
    ]);
    curl.args([
        "--header",
        "x-amz-content-sha256: UNSIGNED-PAYLOAD",
        "--request",
        method,
        url,
    ]);
    if !body.is_empty() {
        curl.args([
            "--header",
            "Content-Type: application/xml",
            "--data-binary",
            body,
        ]);
    }
    let credentials = format!(
        "user = \"{}:{}\"\n",
        text(&key["access_key"]),
        text(&key["secret_key"])
    );
    Box::pin(program::run(&mut curl, &credentials, COMMAND_WAIT_MAX))
        .await
        .map_err(|error| io::Error::other(format!("{method} {url}: {error}")))
}

fn user(bucket: &Name) -> String {
    format!("blixard.{bucket}")
}
