//! Optional settings of a cloud store.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;

use object_store::aws::AmazonS3ConfigKey as S3;
use object_store::azure::AzureConfigKey as Azure;
use object_store::gcp::GoogleConfigKey as Google;

const SET_BY_URL: &str = "`storage.url` names the bucket";
const SET_BY_TRANSPORT: &str = "GlideFS manages its connections and always checks certificates (for a proxy set HTTPS_PROXY, and for a private CA `aws.ca_bundle` or SSL_CERT_FILE)";

/// Each setting overrides the environment.
#[derive(Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct StoreOptions {
    /// A profile of the AWS CLI.
    pub profile: Option<String>,
    /// PEM certificates to trust for S3, instead of the system's.
    pub ca_bundle: Option<PathBuf>,
    pub addressing_style: Option<AddressingStyle>,
    /// For created objects. Replaced ones change too often for a class with a minimum storage duration.
    pub storage_class: Option<String>,
    /// Turns [`crate::Store::enable_check_before_replace`] off.
    pub strict_conditional_writes: bool,
    /// Read an AWS profile only if one is named. For a configuration that has its own keys.
    pub ignores_default_profile: bool,
    /// The caller lists only whole directories, without an offset. That admits S3 Express directory buckets.
    pub may_list_unsorted: bool,
    /// By canonical `object_store` key.
    pub(super) client: BTreeMap<String, String>,
}

/// Where an S3 request names its bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AddressingStyle {
    /// In the host name on AWS, and in the path elsewhere.
    Auto,
    Path,
    Virtual,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClientOptionError {
    Unknown,
    /// With the reason.
    NotApplicable(&'static str),
    Invalid(String),
}

impl AddressingStyle {
    pub fn parse(text: &str) -> Option<Self> {
        match text {
            "auto" => Some(Self::Auto),
            "path" => Some(Self::Path),
            "virtual" => Some(Self::Virtual),
            _ => None,
        }
    }
}

impl StoreOptions {
    /// Removes the keys, tokens and CAs. A profile stays, because it can name an endpoint.
    #[must_use]
    pub fn without_credentials(mut self) -> Self {
        self.client
            .retain(|key, _| !super::clients::is_credential(key));
        self.ca_bundle = None;
        self
    }

    /// Removes what is true only of one service: its server-side encryption and addressing style.
    pub fn leave_service(&mut self) {
        self.client
            .retain(|key, _| !key.starts_with("aws_sse") && key != "aws_server_side_encryption");
        self.addressing_style = None;
    }

    /// Whether these options say where AWS credentials come from.
    pub fn has_credential_source(&self) -> bool {
        self.profile.is_some()
            || super::clients::LIBRARY_CREDENTIALS
                .iter()
                .any(|it| self.client.contains_key(*it))
    }
    /// Sets an option of the `object_store` crate. `cloud` is `aws`, `azure` or `google`.
    pub fn set_client_option(
        &mut self,
        cloud: &str,
        key: &str,
        value: &str,
    ) -> Result<(), ClientOptionError> {
        let key = match canonical_key(cloud, &format!("{cloud}_{key}")) {
            Err(ClientOptionError::Unknown) => canonical_key(cloud, key),
            known => known,
        }?;
        match (key.as_str(), value) {
            ("aws_conditional_put", "etag")
            | ("aws_server_side_encryption", "AES256" | "aws:kms" | "aws:kms:dsse" | "sse-c") => {}
            ("aws_conditional_put", _) => {
                return Err(ClientOptionError::NotApplicable(
                    "fencing needs the store's own conditional writes",
                ));
            }
            ("aws_server_side_encryption", _) => {
                return Err(ClientOptionError::Invalid(
                    "use \"AES256\", \"aws:kms\", \"aws:kms:dsse\" or \"sse-c\"".to_owned(),
                ));
            }
            _ => super::validate::variable(&key.to_uppercase(), value)
                .map_err(ClientOptionError::Invalid)?,
        }
        self.client.insert(key, value.to_owned());
        Ok(())
    }
}

pub(super) fn canonical_key(cloud: &str, key: &str) -> Result<String, ClientOptionError> {
    let known = match cloud {
        "aws" => key.parse().map(|key| match key {
            S3::Bucket => Err(SET_BY_URL),
            S3::Client(_) => Err(SET_BY_TRANSPORT),
            S3::S3Express => Err("S3 Express does not list keys in order"),
            S3::AccessKeyId | S3::SecretAccessKey | S3::Region | S3::DefaultRegion | S3::Endpoint | S3::S3Endpoint => {
                Err("GlideFS reads `access_key_id`, `secret_access_key`, `region` and `endpoint` under these names only")
            }
            key => Ok(key.as_ref().to_owned()),
        }),
        "azure" => key.parse().map(|key| match key {
            Azure::ContainerName => Err(SET_BY_URL),
            Azure::Client(_) => Err(SET_BY_TRANSPORT),
            key => Ok(key.as_ref().to_owned()),
        }),
        _ => key.parse().map(|key| match key {
            Google::Bucket => Err(SET_BY_URL),
            Google::Client(_) => Err(SET_BY_TRANSPORT),
            key => Ok(key.as_ref().to_owned()),
        }),
    };
    known
        .or(Err(ClientOptionError::Unknown))?
        .map_err(ClientOptionError::NotApplicable)
}

impl fmt::Debug for StoreOptions {
    /// Client options may hold secrets.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StoreOptions")
            .field("profile", &self.profile)
            .field("client", &self.client.keys())
            .finish_non_exhaustive()
    }
}
