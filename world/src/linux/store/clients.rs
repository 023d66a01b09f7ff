//! Builds the `object_store` client of each cloud. Explicit settings win over the environment.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey, S3ConditionalPut};
use object_store::azure::{MicrosoftAzure, MicrosoftAzureBuilder};
use object_store::gcp::{GoogleCloudStorage, GoogleCloudStorageBuilder};
use object_store::list::PaginatedListStore;
use object_store::memory::InMemory;
use object_store::{BackoffConfig, ClientOptions, ObjectStore, RetryConfig};
use reqwest::Certificate;
use url::Url;

use super::aws_credentials::CredentialChain;
use super::checksum::Checksummed;
use super::keys::RenewedKeys;
use super::options::canonical_key;
use super::retry_after::Connector;
use super::{AddressingStyle, StoreConfig, StoreConfigError, StoreOptions, aws_profile, validate};

/// Settings that belong together, by parts of their keys. If one is explicit, the environment supplies none of its
/// group.
const GROUPS: [&[&str]; 2] = [
    &["server_side_encryption", "_sse_"],
    &[
        "account_key",
        "sas_key",
        "token",
        "secret",
        "service_account",
        "credential",
        "skip_signature",
        "azure_cli",
    ],
];
/// Ways to get credentials that only `object_store` can be configured for.
pub(super) const LIBRARY_CREDENTIALS: [&str; 4] = [
    "aws_web_identity_token_file",
    "aws_container_credentials_relative_uri",
    "aws_container_credentials_full_uri",
    "aws_metadata_endpoint",
];

type Client = (
    Arc<dyn ObjectStore>,
    Option<Arc<dyn PaginatedListStore>>,
    Option<Checksummed>,
);

pub(super) fn build(
    config: &StoreConfig,
    options: &StoreOptions,
    url: &Url,
) -> Result<Client, StoreConfigError> {
    let invalid = |why| StoreConfigError::Url {
        url: config.url.clone(),
        why,
    };
    let bucket = url.host_str().unwrap_or_default();
    if let Some(class) = &options.storage_class {
        validate::header_value("the storage class", class).map_err(invalid)?;
    }
    let (config, options) = &match url.scheme() {
        "s3" => aws_profile::complete(config, options).map_err(invalid)?,
        _ => (config.clone(), options.clone()),
    };
    validate::settings(config, url, options.may_list_unsorted).map_err(invalid)?;
    let built = match url.scheme() {
        "s3" => {
            let connector = Connector {
                roots: options
                    .ca_bundle
                    .as_deref()
                    .map(read_bundle)
                    .transpose()
                    .map_err(invalid)?,
                ..connector(config)
            };
            let builder = s3_location(config, options, bucket).map_err(invalid)?;
            s3(builder, config, options, connector).and_then(|it| s3_clients(it, options))
        }
        "gs" => gcs(config, options, bucket).map(paginated),
        "az" => azure(config, options, bucket).map(paginated),
        "memory" => return Ok((Arc::new(InMemory::new()), None, None)),
        other => {
            return Err(invalid(format!(
                "unknown scheme `{other}`; use s3, gs, az, file or memory"
            )));
        }
    };
    built.map_err(|source| StoreConfigError::Client {
        url: config.url.clone(),
        source,
    })
}

fn paginated(store: impl ObjectStore + PaginatedListStore) -> Client {
    let store = Arc::new(store);
    (store.clone(), Some(store), None)
}

#[expect(clippy::disallowed_methods, reason = "part of the configuration")]
fn read_bundle(path: &Path) -> Result<Vec<Certificate>, String> {
    let failed = |why: &dyn std::fmt::Display| {
        format!(
            "CA bundle {}: {why}; correct `ca_bundle` or AWS_CA_BUNDLE",
            path.display()
        )
    };
    let pem = std::fs::read(path).map_err(|error| failed(&error))?;
    Certificate::from_pem_bundle(pem.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&pem))
        .ok()
        .filter(|it| !it.is_empty())
        .ok_or_else(|| failed(&"no valid PEM certificate"))
}

fn s3_location(
    config: &StoreConfig,
    options: &StoreOptions,
    bucket: &str,
) -> Result<AmazonS3Builder, String> {
    let is_virtual = match options.addressing_style {
        Some(AddressingStyle::Virtual) => true,
        Some(AddressingStyle::Path) => false,
        // A dot in the bucket's name would not match Amazon's certificate.
        Some(AddressingStyle::Auto) | None => config.endpoint.is_none() && !bucket.contains('.'),
    };
    let builder = AmazonS3Builder::new()
        .with_bucket_name(bucket)
        .with_s3_express(bucket.ends_with(validate::EXPRESS_SUFFIX))
        .with_region(config.region.clone().unwrap_or_default())
        .with_virtual_hosted_style_request(is_virtual);
    match &config.endpoint {
        None => Ok(builder),
        Some(it) if !Url::parse(it).is_ok_and(|url| url.domain().is_some()) && is_virtual => {
            Err("virtual-hosted addressing needs a host name in the endpoint; set `addressing_style` to \"path\"".to_owned())
        }
        Some(it) if is_virtual => Ok(builder.with_endpoint(it.trim_end_matches('/').replacen("://", &format!("://{bucket}."), 1))),
        Some(it) => Ok(builder.with_endpoint(it)),
    }
}

fn s3(
    mut builder: AmazonS3Builder,
    config: &StoreConfig,
    options: &StoreOptions,
    connector: Connector,
) -> object_store::Result<AmazonS3Builder> {
    let keys = config
        .access_key_id
        .as_ref()
        .zip(config.secret_access_key.as_ref());
    let is_explicit = keys.is_some() || options.profile.is_some();
    let mut settings = settings("aws", options);
    settings.retain(|key, _| match key.as_str() {
        _ if options.client.contains_key(key) => true,
        "aws_virtual_hosted_style_request" | "aws_unsigned_payload" => false,
        key => !is_explicit || is_in(GROUPS[0], key),
    });
    // TLS already protects the body, and hashing it costs four times the CPU of a put.
    builder = builder.with_unsigned_payload(
        !config
            .endpoint
            .as_ref()
            .is_some_and(|it| it.starts_with("http://")),
    );
    if let Some(token) = &config.session_token {
        builder = builder.with_token(token);
    }
    for (key, value) in &settings {
        builder = builder.with_config(key.parse()?, value);
    }
    // aws-config has no IMDSv1.
    let is_true =
        |it: &String| ["true", "1", "yes", "y", "on"].contains(&it.to_lowercase().as_str());
    let uses_library = options.profile.is_none()
        && settings.get("aws_imdsv1_fallback").is_some_and(is_true)
        || LIBRARY_CREDENTIALS
            .iter()
            .any(|it| options.client.contains_key(*it));
    builder = match (RenewedKeys::of(config), keys) {
        (Some(renewed), _) => builder.with_credentials(Arc::new(renewed)),
        (None, Some((id, secret))) => builder
            .with_access_key_id(id)
            .with_secret_access_key(secret),
        (None, None) if uses_library => builder,
        (None, None) => builder.with_credentials(Arc::new(CredentialChain::new(
            config,
            options,
            &connector,
            settings.remove("aws_metadata_endpoint"),
        )?)),
    };
    Ok(builder
        .with_allow_http(config.allow_http)
        .with_http_connector(connector)
        .with_retry(no_retries())
        .with_conditional_put(S3ConditionalPut::ETagMatch)
        .with_disable_bulk_delete(true))
}

/// The user's own choice of a signature or checksum applies to every upload.
fn s3_clients(builder: AmazonS3Builder, options: &StoreOptions) -> object_store::Result<Client> {
    let may_switch = builder
        .get_config_value(&AmazonS3ConfigKey::UnsignedPayload)
        .is_some_and(|it| it == "false")
        && builder
            .get_config_value(&AmazonS3ConfigKey::Checksum)
            .is_none()
        && !options.client.contains_key("aws_unsigned_payload");
    let client = builder.clone().build()?;
    let checksummed = may_switch
        .then(|| Checksummed::new(builder.with_credentials(Arc::clone(client.credentials()))))
        .transpose()?;
    let (store, pages, _) = paginated(client);
    Ok((store, pages, checksummed))
}

fn gcs(
    config: &StoreConfig,
    options: &StoreOptions,
    bucket: &str,
) -> object_store::Result<GoogleCloudStorage> {
    let mut builder = GoogleCloudStorageBuilder::new();
    for (key, value) in settings("google", options) {
        builder = builder.with_config(key.parse()?, value);
    }
    builder
        .with_bucket_name(bucket)
        .with_client_options(ClientOptions::new().with_allow_http(config.allow_http))
        .with_http_connector(connector(config))
        .with_retry(no_retries())
        .build()
}

fn azure(
    config: &StoreConfig,
    options: &StoreOptions,
    container: &str,
) -> object_store::Result<MicrosoftAzure> {
    let mut builder = MicrosoftAzureBuilder::new().with_container_name(container);
    for (key, value) in settings("azure", options) {
        builder = builder.with_config(key.parse()?, value);
    }
    if let Some(account) = &config.access_key_id {
        builder = builder.with_account(account);
    }
    if let Some(key) = &config.secret_access_key {
        builder = builder.with_access_key(key);
    }
    if let Some(endpoint) = &config.endpoint {
        builder = builder.with_endpoint(endpoint.clone());
    }
    builder
        .with_allow_http(config.allow_http)
        .with_http_connector(connector(config))
        .with_retry(no_retries())
        .build()
}

/// The cloud's variables and explicit options, by canonical key.
fn settings(cloud: &str, options: &StoreOptions) -> BTreeMap<String, String> {
    let explicit = || {
        options
            .client
            .iter()
            .filter(|(key, _)| key.starts_with(cloud))
    };
    let variables = std::env::vars_os().filter_map(|(name, value)| {
        let name = name.into_string().ok().filter(|it| {
            it.starts_with(&cloud.to_uppercase())
                || it == "SERVICE_ACCOUNT"
                || it == "IDENTITY_ENDPOINT"
        })?;
        Some((
            canonical_key(cloud, &name.to_lowercase()).ok()?,
            value.into_string().ok().filter(|it| !it.is_empty())?,
        ))
    });
    variables
        .filter(|(key, _)| {
            !GROUPS
                .iter()
                .any(|group| is_in(group, key) && explicit().any(|it| is_in(group, it.0)))
        })
        .chain(explicit().map(|(key, value)| (key.clone(), value.clone())))
        .collect()
}

pub(super) fn is_credential(key: &str) -> bool {
    is_in(GROUPS[1], key)
}

fn is_in(group: &[&str], key: &str) -> bool {
    group.iter().any(|part| key.contains(part))
}

fn connector(config: &StoreConfig) -> Connector {
    Connector {
        stall_timeout: config.request_timeout,
        roots: None,
    }
}

/// A retried conditional put would conflict with its own first attempt. Only the caller can find out what happened.
fn no_retries() -> RetryConfig {
    RetryConfig {
        backoff: BackoffConfig::default(),
        max_retries: 0,
        retry_timeout: Duration::ZERO,
    }
}
