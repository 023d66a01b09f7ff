//! Describes operations in OpenAPI.

use axum::http::Method;
use blixard_api::error::{ErrorCode, Reason};
use serde_json::{Value, json};
use utoipa::openapi::extensions::Extensions;
use utoipa::openapi::path::{OperationBuilder, Parameter, ParameterBuilder, ParameterIn};
use utoipa::openapi::request_body::RequestBodyBuilder;
use utoipa::openapi::{
    self, Array, Content, Info, OpenApi, Paths, Ref, RefOr, Required, ResponseBuilder,
};
use utoipa::{PartialSchema as _, ToSchema};

use super::operation::{Operation, Output};

const NAME_PATTERN: &str =
    "^[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?(__[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?)?$";
const JSON: &str = "application/json";

type Components = Vec<(String, RefOr<openapi::Schema>)>;

/// Returns a schema, and collects those that it refers to.
pub(super) type Schema = fn(&mut Components) -> RefOr<openapi::Schema>;

pub(super) fn of<T: ToSchema>(components: &mut Components) -> RefOr<openapi::Schema> {
    T::schemas(components);
    T::schema()
}

pub(super) fn list<T: ToSchema>(components: &mut Components) -> RefOr<openapi::Schema> {
    Array::new(of::<T>(components)).into()
}

/// The document without any operation.
pub(super) fn base() -> OpenApi {
    OpenApi::new(
        Info::new("Blixard", env!("CARGO_PKG_VERSION")),
        Paths::new(),
    )
}

pub(super) fn describe(operation: &Operation) -> (Components, Paths) {
    let mut components = Components::new();
    let response = |description| ResponseBuilder::new().description(description);
    let (status, success) = match operation.response {
        Output::Json(schema) => (
            "200",
            response("Success").content(JSON, Content::new(Some(schema(&mut components)))),
        ),
        Output::Bytes => (
            "2XX",
            response("Success").content("*/*", Content::default()),
        ),
        Output::Upgrade => (
            "101",
            response("A byte stream, after `Upgrade: blixard-bytes`"),
        ),
    };
    let body = operation.request.map(|schema| {
        RequestBodyBuilder::new()
            .required(Some(Required::True))
            .content(JSON, Content::new(Some(schema(&mut components))))
            .build()
    });
    let described = OperationBuilder::new()
        .summary(Some(&operation.summary))
        .extensions(Some(Extensions::from_iter([(
            "x-role",
            json!(operation.access.role),
        )])))
        .parameters(Some(parameters(operation, &mut components)))
        .request_body(body)
        .response(status, success)
        .response(
            "default",
            response("Error").content(JSON, Content::new(Some(Ref::from_schema_name("Error")))),
        );
    let method = serde_json::from_value(operation.method.as_str().to_lowercase().into())
        .expect("a standard method");
    let mut paths = Paths::new();
    paths.add_path_operation(&operation.path, vec![method], described);
    (components, paths)
}

fn parameters(operation: &Operation, components: &mut Components) -> Vec<Parameter> {
    let name = || RefOr::from(Ref::from_schema_name("Name"));
    let mut query = vec![("namespace".to_owned(), name())];
    if let Some(RefOr::T(openapi::Schema::Object(fields))) =
        operation.query.map(|it| it(components))
    {
        query.extend(fields.properties);
    }
    if operation.method != Method::GET {
        let id = openapi::ObjectBuilder::new()
            .schema_type(openapi::Type::String)
            .max_length(Some(super::gateway::REQUEST_ID_BYTES_MAX));
        query.extend([
            ("request_id".to_owned(), id.into()),
            ("replace_settings".to_owned(), bool::schema()),
        ]);
    }
    let in_path = operation
        .path
        .split('/')
        .filter_map(|it| it.strip_prefix('{')?.strip_suffix('}'))
        .map(|it| {
            let schema = match it {
                "name"
                    if operation.path.starts_with("/v1")
                        && !operation.path.starts_with("/v1/images") =>
                {
                    name()
                }
                "id" => u64::schema(),
                _ => String::schema(),
            };
            ParameterBuilder::new()
                .name(it)
                .parameter_in(ParameterIn::Path)
                .required(Required::True)
                .schema(Some(schema))
        });
    let in_query = query.into_iter().map(|(name, schema)| {
        ParameterBuilder::new()
            .name(name)
            .parameter_in(ParameterIn::Query)
            .schema(Some(schema))
    });
    in_path
        .chain(in_query)
        .map(ParameterBuilder::build)
        .collect()
}

pub(super) fn render(document: &OpenApi) -> Value {
    let mut document = json!(document);
    let error = json!({
        "type": "object",
        "required": ["code", "reason", "message"],
        "properties": {"code": ErrorCode::schema(), "reason": Reason::schema(), "message": {"type": "string"}},
    });
    document["components"]["schemas"]["Error"] =
        json!({"type": "object", "properties": {"error": error}});
    // The released Rust type has no fields for these.
    let deployment = &mut document["components"]["schemas"]["DeploymentStatus"]["properties"];
    deployment["autoscale"] = json!(blixard_api::deployment::Autoscale::schema());
    deployment["storage_class"] = json!(String::schema());
    document["components"]["schemas"]["Name"]["pattern"] = NAME_PATTERN.into();
    document["components"]["securitySchemes"] =
        json!({"token": {"type": "http", "scheme": "bearer"}});
    document["security"] = json!([{"token": []}]);
    allow_more_fields(&mut document);
    document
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
