//! Generates the OpenAPI document from the catalog.

use std::collections::BTreeMap;

use blixard_api::requests::LogCursor;
use serde_json::{Value, json};
use utoipa::ToSchema;

use super::catalog::{OPERATIONS, Operation, Output};
use crate::service::ListOptions;

const NAME_PATTERN: &str = "^[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?$";

type Components = Vec<(String, utoipa::openapi::RefOr<utoipa::openapi::Schema>)>;
/// Returns a schema, and collects those that it refers to.
pub(super) type Schema = fn(&mut Components) -> Value;

pub(super) fn of<T: ToSchema>(components: &mut Components) -> Value {
    T::schemas(components);
    json!(T::schema())
}

pub(super) fn list<T: ToSchema>(components: &mut Components) -> Value {
    json!({"type": "array", "items": of::<T>(components)})
}

pub(super) fn document() -> Value {
    let (mut paths, mut components) = (json!({}), Components::new());
    for operation in OPERATIONS {
        let (methods, path) = operation.methods_and_path();
        for method in methods {
            paths[path][method.to_lowercase()] = describe(operation, method, &mut components);
        }
    }
    let mut schemas = json!(BTreeMap::from_iter(components));
    schemas["Name"]["pattern"] = NAME_PATTERN.into();
    let mut document = json!({"openapi": "3.1.0", "info": {"title": "Blixard", "version": env!("CARGO_PKG_VERSION")}, "paths": paths});
    document["components"] = json!({"schemas": schemas, "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}}});
    document["security"] = json!([{"token": []}]);
    allow_more_fields(&mut document);
    document
}

fn describe(operation: &Operation, method: &str, components: &mut Components) -> Value {
    let content = |schema: Value| json!({"application/json": {"schema": schema}});
    let mut responses = match operation.response {
        Output::Json(schema) | Output::Page(schema) => {
            json!({"200": {"description": "Success", "content": content(schema(components))}})
        }
        Output::Bytes => json!({"2XX": {"description": "Success", "content": {"*/*": {}}}}),
        Output::Upgrade => {
            json!({"101": {"description": "A byte stream, after `Upgrade: blixard-bytes`"}})
        }
    };
    let error = json!({"type": "object", "properties": {"error": {"type": "object", "properties": {"message": {"type": "string"}}}}});
    responses["default"] = json!({"description": "Error", "content": content(error)});
    let mut described = json!({"summary": operation.summary, "x-role": operation.role, "parameters": parameters(operation, method, components), "responses": responses});
    if let Some(schema) = operation.request {
        described["requestBody"] =
            json!({"required": true, "content": content(schema(components))});
    }
    described
}

fn parameters(operation: &Operation, method: &str, components: &mut Components) -> Vec<Value> {
    let (path, name) = (
        operation.methods_and_path().1,
        json!({"$ref": "#/components/schemas/Name"}),
    );
    let mut query = match (method, path, operation.response) {
        (_, _, Output::Page(_)) => of::<ListOptions>(components)["properties"].take(),
        (_, "/v1/vms/{name}/log-tail", _) => of::<LogCursor>(components)["properties"].take(),
        ("GET", "/v1/vms/{name}", _) => json!({"after": {"type": "integer", "minimum": 0}}),
        ("GET", ..) => json!({}),
        _ => {
            json!({"request_id": {"type": "string", "maxLength": super::gateway::REQUEST_ID_BYTES_MAX}, "replace_settings": {"type": "boolean"}})
        }
    };
    match (method, path) {
        ("POST", "/v1/vms/{name}/want") | ("DELETE", "/v1/volumes/{name}") => {
            query["purge"] = json!({"type": "boolean"});
        }
        ("DELETE", "/v1/recovery-points/{id}") => query["backups"] = json!({"type": "boolean"}),
        _ => {}
    }
    query["namespace"] = name.clone();
    let in_path = path
        .split('/')
        .filter_map(|it| it.strip_prefix('{')?.strip_suffix('}'))
        .map(|it| {
            let schema = if it == "name" && path.starts_with("/v1") {
                name.clone()
            } else if it == "id" {
                json!({"type": "integer", "minimum": 0})
            } else {
                json!({"type": "string"})
            };
            json!({"name": it, "in": "path", "required": true, "schema": schema})
        });
    in_path
        .chain(
            query
                .as_object()
                .into_iter()
                .flatten()
                .map(|(name, schema)| json!({"name": name, "in": "query", "schema": schema})),
        )
        .collect()
}

/// Request types reject unknown fields, but responses embed them beside more fields, and later releases add others.
fn allow_more_fields(value: &mut Value) {
    match value {
        Value::Object(fields) => fields.retain(|key, it| {
            allow_more_fields(it);
            key != "additionalProperties" || *it != false
        }),
        Value::Array(items) => items.iter_mut().for_each(allow_more_fields),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn every_reference_resolves() {
        let document = super::document();
        for reference in document.to_string().split("\"$ref\":\"#").skip(1) {
            let pointer = reference.split('"').next().unwrap();
            assert!(document.pointer(pointer).is_some(), "{pointer}");
        }
    }
}
