//! The OpenAPI document. Schemas are derived from the request and response types.

use glidefs_client::types::OperationStatus;
use serde_json::{Value, json};
use utoipa::{PartialSchema, ToSchema};

use super::{
    DataQuery, DrainQuery, ErrorDocument, ForksQuery, HealthDocument, JournalQuery, ListQuery,
    MetricsDocument, RangesQuery, UpgradeDocument, WaitQuery,
};
use super::{MemberQuery, PromoteQuery};
use crate::control::*;
use crate::control::{RegroupDocument, RegroupedDocument};

type Components = Vec<(String, utoipa::openapi::RefOr<utoipa::openapi::Schema>)>;
/// Returns a schema, and collects those that it refers to.
type Schema = fn(&mut Components) -> Value;

const NONE: Schema = |_| Value::Null;
const EXPORT: Schema = of::<ExportDocument>;
const OPERATION: Schema = of::<OperationDocument>;
/// With `wait=false` or `purge=true` the response is an operation.
const EITHER: Schema = |all| json!({"anyOf": [EXPORT(all), OPERATION(all)]});

/// Route, summary, query, request body and response.
#[rustfmt::skip]
const ROUTES: &[(&str, &str, Schema, Schema, Schema)] = &[
    ("get /healthz", "Check health", NONE, NONE, of::<HealthDocument>),
    ("get /health", "Check health, for older probes", NONE, NONE, of::<Value>),
    ("get /metrics", "Get OpenMetrics text", NONE, NONE, NONE),
    ("get /openapi.json", "Get this document", NONE, NONE, of::<Value>),
    ("get /api/server", "Show the server", NONE, NONE, of::<ServerDocument>),
    ("get /api/metrics", "Get all metrics", NONE, NONE, of::<Value>),
    ("post /api/upgrade", "Upgrade in place", NONE, NONE, of::<UpgradeDocument>),
    ("get /api/cache", "List cached volumes", NONE, NONE, list::<CachedDocument>),
    ("put /api/formats", "Allow newer formats for placed volumes", NONE, of::<FormatsDocument>, of::<FormatsDocument>),
    ("get /api/scrub", "Show the background scrub", NONE, NONE, |all| json!({"anyOf": [of::<ScrubDocument>(all), {"type": "null"}]})),
    ("put /api/scrub", "Schedule the background scrub until a restart", NONE, of::<ScrubSetting>, of::<ScrubSetting>),
    ("get /api/journals", "List Ceph journals", NONE, NONE, list::<DurabilityDocument>),
    ("get /api/exports", "List exports", of::<ListQuery>, NONE, list::<ExportDocument>),
    ("get /api/exports/{name}", "Show an export", NONE, NONE, EXPORT),
    ("put /api/exports/{name}", "Create, grow or limit an export", NONE, of::<PutDocument>, EXPORT),
    ("delete /api/exports/{name}", "Remove or purge an export", of::<DeleteQuery>, NONE, EITHER),
    ("post /api/exports/{name}/drain", "Publish all writes", of::<DrainQuery>, NONE, EITHER),
    ("post /api/exports/{name}/prepare", "Prepare for a promote", NONE, of::<PrepareDocument>, EXPORT),
    ("post /api/exports/{name}/warm", "Fill the cache", NONE, of::<WarmUpDocument>, EXPORT),
    ("post /api/exports/{name}/promote", "Take ownership", of::<PromoteQuery>, of::<PromoteDocument>, EXPORT),
    ("post /api/exports/{name}/detach", "Drain and release", NONE, NONE, EXPORT),
    ("delete /api/exports/{name}/working-set", "Build no boot object from this session", NONE, NONE, EXPORT),
    ("post /api/exports/{name}/fence", "Release, whichever node has it", NONE, of::<FenceDocument>, EXPORT),
    ("get /api/exports/{name}/root", "Read the root from the store", NONE, NONE, of::<RootDocument>),
    ("get /api/exports/{name}/diff", "List changed ranges", of::<DiffQuery>, NONE, of::<DiffDocument>),
    ("post /api/confirm", "Confirm ownership of many exports", NONE, of::<super::leases::Claims>, list::<super::leases::Ownership>),
    ("put /api/exports/{name}/group", "Change the members of its group", NONE, of::<RegroupDocument>, of::<RegroupedDocument>),
    ("get /api/exports/{name}/space", "Show what snapshots and forks hold", NONE, NONE, of::<SpaceDocument>),
    ("post /api/exports/{name}/confirm", "Confirm ownership", NONE, of::<ConfirmDocument>, of::<ConfirmDocument>),
    ("post /api/exports/{name}/guest", "Admit the VM of an older placement", NONE, of::<GuestDocument>, of::<GuestDocument>),
    ("post /api/exports/{name}/accept-loss", "Accept missing writes", of::<JournalQuery>, of::<AcceptLossDocument>, EXPORT),
    ("get /api/exports/{name}/metrics", "Get an export's metrics", NONE, NONE, of::<MetricsDocument>),
    ("get /api/exports/{name}/cache", "Measure cached data", NONE, NONE, of::<CachedDocument>),
    ("post /api/exports/{name}/flatten", "Limit the ancestors of a fork", NONE, of::<FlattenDocument>, of::<FlattenDocument>),
    ("post /api/exports/{name}/heal", "Upload damaged data again from the cache", NONE, of::<HealDocument>, of::<HealedDocument>),
    ("put /api/exports/{name}/cache", "Set whether an export is cached whole", NONE, of::<CacheSetting>, of::<CacheSetting>),
    ("get /api/exports/{name}/durability", "Show the durability", NONE, NONE, of::<DurabilityStatus>),
    ("put /api/exports/{name}/durability", "Set the durability", NONE, of::<SetDurability>, of::<DurabilityStatus>),
    ("get /api/exports/{name}/snapshots", "List snapshots", NONE, NONE, list::<SnapshotDocument>),
    ("post /api/exports/{name}/snapshots", "Take a snapshot", of::<MemberQuery>, of::<TakeSnapshotDocument>, of::<SnapshotDocument>),
    ("delete /api/exports/{name}/snapshots", "Prune snapshots", of::<PruneQuery>, NONE, list::<SnapshotDocument>),
    ("get /api/exports/{name}/snapshots/{snapshot}", "Show a snapshot", NONE, NONE, of::<SnapshotDocument>),
    ("delete /api/exports/{name}/snapshots/{snapshot}", "Delete a snapshot", of::<MemberQuery>, NONE, of::<SnapshotDocument>),
    ("post /api/exports/{name}/restore", "Restore a snapshot", of::<WaitQuery>, of::<RestoreDocument>, EITHER),
    ("post /api/exports/{name}/fork", "Fork an export", NONE, of::<MakeForkDocument>, of::<ForkDocument>),
    ("get /api/exports/{name}/forks", "List forks", of::<ForksQuery>, NONE, list::<ForkedDocument>),
    ("post /api/exports/{name}/renew-data", "Rotate the data key", NONE, of::<RenewDataDocument>, of::<DataKeyDocument>),
    ("get /api/groups", "List groups", of::<super::groups::ListQuery>, NONE, list::<GroupDocument>),
    ("post /api/groups", "Create a group", NONE, of::<FormGroupDocument>, OPERATION),
    ("get /api/groups/{which}", "Show a group", NONE, NONE, of::<GroupDocument>),
    ("delete /api/groups/{which}", "Dissolve a group", of::<EndGroupQuery>, NONE, OPERATION),
    ("post /api/groups/{which}/fork", "Fork a group", NONE, of::<ForkGroupDocument>, of::<GroupDocument>),
    ("get /api/groups/{which}/snapshots", "List group snapshots", NONE, NONE, list::<GroupSnapshotDocument>),
    ("post /api/groups/{which}/snapshots", "Snapshot a group", NONE, of::<TakeSnapshotDocument>, of::<GroupSnapshotDocument>),
    ("post /api/groups/{which}/restore", "Restore a group", NONE, of::<RestoreDocument>, OPERATION),
    ("get /api/salvage", "List unpublishable writes", NONE, NONE, list::<SalvageDocument>),
    ("get /api/salvage/{id}", "List their ranges", of::<RangesQuery>, NONE, of::<SalvageRanges>),
    ("get /api/salvage/{id}/data", "Read their bytes", of::<DataQuery>, NONE, NONE),
    ("post /api/gc", "Collect garbage", NONE, of::<GcDocument>, OPERATION),
    ("get /api/operations", "List operations", NONE, NONE, list::<OperationStatus>),
    ("get /api/operations/{id}", "Show an operation", NONE, NONE, of::<OperationStatus>),
];

pub(super) fn document() -> Value {
    let (mut paths, mut all) = (json!({}), Components::new());
    let content = |schema: Value| {
        if schema.is_null() {
            json!({"*/*": {}})
        } else {
            json!({"application/json": {"schema": schema}})
        }
    };
    for (route, summary, query, request, response) in ROUTES {
        let (method, path) = route.split_once(' ').unwrap_or_default();
        let mut operation =
            json!({"summary": summary, "parameters": parameters(path, &query(&mut all))});
        operation["responses"]["200"] =
            json!({"description": "Success", "content": content(response(&mut all))});
        operation["responses"]["default"] =
            json!({"description": "Error", "content": content(of::<ErrorDocument>(&mut all))});
        if let body @ Value::Object(_) = request(&mut all) {
            operation["requestBody"] = json!({"content": content(body)});
        }
        paths[path][method] = operation;
    }
    let mut schemas = json!(std::collections::BTreeMap::from_iter(all));
    // The released Rust type of an error has no field for its reason.
    schemas["Reason"] = json!(Reason::schema());
    schemas["ErrorBody"]["properties"]["reason"] = json!({"$ref": "#/components/schemas/Reason"});
    schemas["ErrorBody"]["required"] = json!(["kind", "reason", "message"]);
    json!({
        "openapi": "3.1.0",
        "info": {"title": "GlideFS", "version": env!("CARGO_PKG_VERSION")},
        "paths": paths,
        "security": [{"token": []}, {}],
        "components": {
            "schemas": schemas,
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
        },
    })
}

fn parameters(path: &str, query: &Value) -> Vec<Value> {
    let names = path
        .split('/')
        .filter_map(|it| it.strip_prefix('{')?.strip_suffix('}'));
    let mut all: Vec<Value> = names.map(|name| json!({"name": name, "in": "path", "required": true, "schema": {"type": "string"}})).collect();
    for (name, schema) in query["properties"].as_object().into_iter().flatten() {
        let is_required = query["required"]
            .as_array()
            .is_some_and(|it| it.contains(&json!(name)));
        all.push(json!({"name": name, "in": "query", "required": is_required, "schema": schema}));
    }
    all
}

fn of<T: ToSchema + PartialSchema>(all: &mut Components) -> Value {
    T::schemas(all);
    json!(T::schema())
}

fn list<T: ToSchema>(all: &mut Components) -> Value {
    json!({"type": "array", "items": of::<T>(all)})
}

#[cfg(test)]
mod tests {
    #[test]
    fn every_route_is_described() {
        let document = super::document();
        let routes = concat!(include_str!("../api.rs"), include_str!("groups.rs"))
            .split(".route(")
            .skip(1)
            .map(|it| it.split('"').nth(1).unwrap());
        let described = document["paths"]
            .as_object()
            .unwrap()
            .keys()
            .map(String::as_str);
        assert_eq!(
            std::collections::BTreeSet::from_iter(routes),
            described.collect()
        );
    }
}
