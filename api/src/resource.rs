//! What every kind of resource has in common. [`crate::kinds`] lists the kinds.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::model::Name;

/// The routes, OpenAPI, gRPC, `apply`, the CLI's generic commands and the dashboard's lists derive from this.
pub trait ResourceKind: Sync + 'static {
    /// What a user declares.
    type Spec: Clone + Serialize + DeserializeOwned + ToSchema + Send + Sync;
    /// What the cluster reports.
    type Status: Serialize + ToSchema + Send;

    const INFO: KindInfo;

    fn name(spec: &mut Self::Spec) -> &mut Name;
}

/// The description of a kind, as `GET /v1/kinds` returns it.
#[derive(Clone, Copy, Debug, Serialize, ToSchema)]
#[non_exhaustive]
pub struct KindInfo {
    /// Also the table in a resource file.
    pub name: &'static str,
    /// The collection is at `/v1/PLURAL`.
    pub plural: &'static str,
    pub aliases: &'static [&'static str],
    pub is_namespaced: bool,
    /// A resource that is created without a namespace acts for the whole cluster, and is not in `default`.
    pub may_be_global: bool,
    /// Resource files can declare it.
    pub is_declarable: bool,
    /// An apply prunes it. Kinds that hold data are never pruned.
    pub is_pruned: bool,
    /// An apply writes the lower stages first, and prunes them last.
    pub stage: u8,
    /// Fields that operators change. They keep their value if a declaration omits them.
    pub kept_fields: &'static [&'static str],
    pub columns: &'static [Column],
}

#[derive(Clone, Copy, Debug, Serialize, ToSchema)]
#[non_exhaustive]
pub struct Column {
    pub heading: &'static str,
    /// A JSON pointer into the status.
    pub pointer: &'static str,
    pub format: Format,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Format {
    Text,
    /// Whether the value is set and not false.
    Flag,
    /// The length of a list or map.
    Count,
    Gib,
    /// Unix time in milliseconds.
    Time,
    Commit,
}

/// An item of a response, with its namespace.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Namespaced<T> {
    /// Absent in a cluster without namespaces, and for a resource of the whole cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub namespace: Option<Name>,
    #[serde(flatten)]
    pub item: T,
}

impl KindInfo {
    /// A namespaced kind that files can declare and that is pruned.
    pub const fn new(name: &'static str, plural: &'static str, columns: &'static [Column]) -> Self {
        Self {
            name,
            plural,
            aliases: &[],
            is_namespaced: true,
            may_be_global: false,
            is_declarable: true,
            is_pruned: true,
            stage: u8::MAX,
            kept_fields: &[],
            columns,
        }
    }

    /// Finds a kind by its name, its plural or an alias.
    pub fn find(word: &str) -> Option<&'static Self> {
        crate::kinds::ALL
            .iter()
            .find(|it| it.name == word || it.plural == word || it.aliases.contains(&word))
    }

    pub fn path(&self) -> String {
        format!("/v1/{}", self.plural)
    }
}

impl Format {
    pub const fn column(self, heading: &'static str, pointer: &'static str) -> Column {
        Column {
            heading,
            pointer,
            format: self,
        }
    }
}

impl<T> Namespaced<T> {
    pub fn new(namespace: Option<Name>, item: T) -> Self {
        Self { namespace, item }
    }
}

impl<T> std::ops::Deref for Namespaced<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.item
    }
}
