//! Completes the S3 settings from the variables and the profile of the AWS CLI.

use aws_config::profile::ProfileSet;
use aws_runtime::env_config::EnvConfigValue;
use aws_runtime::env_config::file::EnvConfigFiles;
use aws_types::os_shim_internal::{Env, Fs};
use futures_util::FutureExt as _;

use super::{AddressingStyle, StoreConfig, StoreOptions};

const REGION_DEFAULT: &str = "us-east-1";

pub(super) fn complete(
    config: &StoreConfig,
    options: &StoreOptions,
) -> Result<(StoreConfig, StoreOptions), String> {
    let (mut config, mut options, env) = (config.clone(), options.clone(), Env::real());
    let is_named =
        options.profile.is_some() || env.get("AWS_PROFILE").is_ok_and(|it| !it.is_empty());
    let profiles = match load(&env, options.profile.clone()) {
        _ if options.ignores_default_profile && !is_named => ProfileSet::default(),
        Err(why) if config.access_key_id.is_some() && options.profile.is_none() => {
            tracing::warn!(why, "ignoring the AWS profile");
            ProfileSet::default()
        }
        loaded => loaded?,
    };
    let variable = |name| env.get(name).ok().filter(|it| !it.is_empty());
    let find = |name, key| {
        Some(
            EnvConfigValue::new()
                .env(name)
                .profile(key)
                .service_id("S3")
                .load(&env, Some(&profiles))?
                .0
                .into_owned(),
        )
    };

    config.region = config
        .region
        .or(variable("AWS_REGION"))
        .or(find("AWS_DEFAULT_REGION", "region"))
        .or(Some(REGION_DEFAULT.to_owned()));
    let ignores_endpoints = find(
        "AWS_IGNORE_CONFIGURED_ENDPOINT_URLS",
        "ignore_configured_endpoint_urls",
    )
    .is_some_and(|it| it.eq_ignore_ascii_case("true"));
    if config.endpoint.is_none() && !ignores_endpoints {
        config.endpoint = ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"]
            .into_iter()
            .find_map(variable)
            .or(find("AWS_ENDPOINT_URL", "endpoint_url"));
        if !config.allow_http
            && config
                .endpoint
                .as_ref()
                .is_some_and(|it| it.starts_with("http://"))
        {
            return Err("the endpoint in the AWS profile or variables is plain http; use https, or set `aws.allow_http` on a trusted network".to_owned());
        }
    }
    options.ca_bundle = options
        .ca_bundle
        .or(find("AWS_CA_BUNDLE", "ca_bundle").map(Into::into));
    // The library leaves a nested table as text.
    let mut s3 = profiles
        .get("s3")
        .unwrap_or_default()
        .lines()
        .filter_map(|it| it.split_once('='));
    let style = s3
        .find(|(key, _)| key.trim() == "addressing_style")
        .and_then(|(_, it)| AddressingStyle::parse(it.trim()));
    options.addressing_style = options.addressing_style.or(style);
    Ok((config, options))
}

fn load(env: &Env, profile: Option<String>) -> Result<ProfileSet, String> {
    // The library reads the files synchronously.
    let profiles = aws_config::profile::load(
        &Fs::real(),
        env,
        &EnvConfigFiles::default(),
        profile.map(Into::into),
    )
    .now_or_never()
    .ok_or("cannot read the AWS profiles")?
    .map_err(|error| {
        format!(
            "{}; correct the AWS config or credentials file",
            super::failure::words_of(&error)
        )
    })?;
    match profiles.selected_profile() {
        name if matches!(name, "default" | "") || profiles.get_profile(name).is_some() => {
            Ok(profiles)
        }
        name => Err(format!(
            "there is no AWS profile `{name}`; add it to ~/.aws/config or ~/.aws/credentials of the user that runs GlideFS"
        )),
    }
}
