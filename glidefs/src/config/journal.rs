//! `[journal]`: where `store` durability keeps its journals.

use super::source::Source;
use super::{Environment, StoreAccess, StoreKind, StoreUrl};

const URL: &str = "journal.url";
const ENDPOINT: &str = "journal.endpoint";

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct JournalSettings {
    /// Every flush waits for a publish.
    pub is_disabled: bool,
    /// Without it, a journal is in the volume's own bucket.
    pub url: Option<StoreUrl>,
    /// Each of these overrides that of `[aws]`.
    pub endpoint: Option<String>,
    pub region: Option<String>,
    pub allow_http: Option<bool>,
    pub keys: Option<StoreAccess>,
}

impl JournalSettings {
    pub(super) fn read(
        source: &mut Source<'_>,
        environment: &Environment,
        inherited: Option<&StoreAccess>,
    ) -> Self {
        let url = source.string(URL).and_then(|text| {
            let parsed = StoreUrl::parse(&text).and_then(|url| {
                let is_usable = !url.is_rados() && url.kind() != StoreKind::Memory;
                is_usable
                    .then_some(url)
                    .ok_or("cannot hold a journal".to_owned())
            });
            let remedy = "use a URL such as s3://fast-bucket/prefix";
            parsed
                .map_err(|wrong| source.problem(URL, wrong, remedy))
                .ok()
        });
        let keys = super::read_keys(source, environment, "journal");
        let has_keys =
            source.has("journal.access_key_id") || source.has("journal.access_key_id_file");
        let settings = Self {
            is_disabled: source.boolean("journal.enabled") == Some(false),
            url,
            endpoint: source.string(ENDPOINT),
            region: source.string("journal.region"),
            allow_http: source.boolean("journal.allow_http"),
            keys: has_keys.then_some(keys),
        };
        if let Some(endpoint) = &settings.endpoint {
            let allow_http = settings.allow_http.or(inherited.map(|it| it.allow_http));
            super::check_endpoint(source, "journal", endpoint, allow_http == Some(true));
        }
        if !source.has(URL)
            && (has_keys || settings.endpoint.is_some() || settings.region.is_some())
        {
            source.problem(
                URL,
                "is missing",
                "name the bucket that the other keys of [journal] are for",
            );
        }
        settings
    }
}
