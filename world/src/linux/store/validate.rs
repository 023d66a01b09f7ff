//! Rejects settings that the client library would panic on. It unwraps when it builds URLs and signs requests, and a
//! panic aborts the server.

use url::Url;

use super::{StoreConfig, StoreKeys};

/// Longest value that may go into a URL or a header. Session tokens are a few KiB long.
const VALUE_BYTES_MAX: usize = 16 << 10;
/// S3 allows keys of this length.
const URL_BYTES_MAX: usize = 1024;

/// Ends the name of an S3 Express directory bucket.
pub(super) const EXPRESS_SUFFIX: &str = "--x-s3";

/// Checks the configuration, and the environment variables that the library reads for this scheme.
pub(super) fn settings(
    config: &StoreConfig,
    url: &Url,
    may_list_unsorted: bool,
) -> Result<(), String> {
    let has_keys = config.access_key_id.is_some() && config.secret_access_key.is_some();
    let prefix = match url.scheme() {
        "s3" => Some(if has_keys { "AWS_SSE_" } else { "AWS_" }),
        "az" => Some("AZURE_"),
        "gs" => Some("GOOGLE_"),
        _ => return Ok(()),
    };
    if config.url.len() > URL_BYTES_MAX {
        return Err(format!(
            "the URL is longer than {URL_BYTES_MAX} bytes; use a shorter prefix"
        ));
    }
    let bucket = url.host_str().unwrap_or_default();
    host_label("the bucket name", bucket)?;
    if url.scheme() == "s3" && bucket.ends_with(EXPRESS_SUFFIX) && !may_list_unsorted {
        return Err("S3 Express directory buckets do not list keys in order, which garbage collection needs; use a general purpose bucket".to_owned());
    }
    config
        .endpoint
        .iter()
        .try_for_each(|it| endpoint("the endpoint", it))?;
    // With a custom endpoint the region is only signed. Otherwise it is part of the host name.
    let region = if config.endpoint.is_some() {
        header_value
    } else {
        host_label
    };
    config
        .region
        .iter()
        .try_for_each(|it| region("the region", it))?;
    config
        .access_key_id
        .iter()
        .try_for_each(|it| header_value("the access key ID", it))?;
    config
        .session_token
        .iter()
        .try_for_each(|it| header_value("the session token", it))?;
    for (name, value) in std::env::vars_os() {
        if let Some((name, value)) = name.to_str().zip(value.to_str())
            && !value.is_empty()
            && prefix.is_some_and(|prefix| name.starts_with(prefix))
        {
            variable(name, value)?;
        }
    }
    Ok(())
}

/// Checks keys that were read again from their files.
pub(super) fn keys(keys: StoreKeys) -> Result<StoreKeys, String> {
    header_value("the access key ID", &keys.access_key_id)?;
    if keys.secret_access_key.contains(char::is_control) {
        return Err(
            "the secret access key contains a control character; put the key alone on one line"
                .to_owned(),
        );
    }
    keys.session_token
        .iter()
        .try_for_each(|it| header_value("the session token", it))?;
    Ok(keys)
}

pub(super) fn variable(name: &str, value: &str) -> Result<(), String> {
    let ends_with = |suffixes: &[&str]| suffixes.iter().any(|it| name.ends_with(it));
    if ends_with(&[
        "_ENDPOINT",
        "_ENDPOINT_URL",
        "_ENDPOINT_URL_S3",
        "_ENDPOINT_URL_STS",
        "_FULL_URI",
        "_BASE_URL",
    ]) {
        endpoint(name, value)
    } else if ends_with(&["_ACCOUNT_NAME"]) {
        host_label(name, value)
    } else if ends_with(&["_TOKEN", "_KEY_ID", "_REGION", "_RELATIVE_URI"]) {
        header_value(name, value)
    } else {
        Ok(())
    }
}

pub(super) fn header_value(what: &str, value: &str) -> Result<(), String> {
    if value.len() > VALUE_BYTES_MAX || value.contains(char::is_control) {
        return Err(format!(
            "{what} contains a line break or control character, or exceeds {VALUE_BYTES_MAX} bytes; put the value alone on one line"
        ));
    }
    Ok(())
}

fn host_label(what: &str, value: &str) -> Result<(), String> {
    let is_plain = value
        .chars()
        .all(|it| it.is_ascii_alphanumeric() || "-._$".contains(it));
    if !is_plain || endpoint(what, &format!("https://{value}.invalid")).is_err() {
        return Err(format!(
            "{what} is not valid in a host name; use letters, digits, `-`, `.` and `_`"
        ));
    }
    Ok(())
}

/// The library parses each request's address with both parsers.
fn endpoint(what: &str, value: &str) -> Result<(), String> {
    let has_host = Url::parse(value).is_ok_and(|url| url.has_host());
    if !has_host || value.len() > URL_BYTES_MAX || value.parse::<hyper::Uri>().is_err() {
        return Err(format!(
            "{what} is not a valid URL; write it as https://HOST or https://HOST:PORT, or unset it"
        ));
    }
    Ok(())
}
