//! Reads `[servers.nbd.tls]` and `[servers.api.tls]`.

use std::collections::BTreeMap;
use std::path::PathBuf;

use super::Source;

const NBD: &str = "servers.nbd.tls";
const CLIENTS: &str = "servers.nbd.tls.clients";

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TlsSettings {
    pub certificate_file: PathBuf,
    pub key_file: PathBuf,
    /// If set, clients need a certificate from this CA.
    pub client_ca_file: Option<PathBuf>,
    /// Export name patterns, by the name in a client's certificate.
    pub clients: BTreeMap<String, Vec<String>>,
}

impl TlsSettings {
    pub(super) fn read(source: &mut Source<'_>, table: &str) -> Option<Self> {
        let [certificate, key] =
            ["certificate_file", "key_file"].map(|name| required_file(source, table, name));
        Some(Self {
            certificate_file: certificate?,
            key_file: key?,
            client_ca_file: None,
            clients: BTreeMap::new(),
        })
    }

    pub(super) fn read_nbd(source: &mut Source<'_>) -> Option<Self> {
        let (client_ca_file, mut clients) = (
            required_file(source, NBD, "client_ca_file"),
            BTreeMap::new(),
        );
        for client in source.unread(CLIENTS) {
            let key = format!("{CLIENTS}.{client}");
            let patterns: Vec<String> = source
                .elements(&key)
                .iter()
                .filter_map(|it| source.string(it))
                .collect();
            if patterns
                .iter()
                .any(|it| it.strip_suffix('*').unwrap_or(it).contains(['*', '?', '[']))
                || client.contains('*')
            {
                source.problem(
                    &key,
                    "has an unsupported wildcard",
                    "use `*` only at the end of an export name",
                );
            }
            clients.insert(client, patterns);
        }
        // An empty table admits no client, so that the last one can be revoked.
        if source.has(NBD) && clients.is_empty() && !source.is_table(CLIENTS) {
            source.problem(
                CLIENTS,
                "is missing or not a table",
                "list each client's exports, as in \"node-a\" = [\"vm-*\"]",
            );
        }
        Some(Self {
            client_ca_file,
            clients,
            ..Self::read(source, NBD)?
        })
    }
}

fn required_file(source: &mut Source<'_>, table: &str, name: &str) -> Option<PathBuf> {
    let key = format!("{table}.{name}");
    if source.has(table) && !source.has(&key) {
        source.problem(&key, "is missing", "set it to a PEM file");
    }
    source.path(&key).map(PathBuf::from)
}
