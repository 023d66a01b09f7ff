//! A typed client of the GlideFS HTTP API. It does not link the server.
//!
//! Each function returns a [`Call`]: a request, with the type of its response. `Export::named("vm-alice").drain()` is a
//! `Call<ExportDocument>`. The caller sends it over its own connection, so the same calls serve the CLI's TLS client,
//! Blixard and the blocking client of the tests.

mod error;
mod export;
mod group;
mod legacy;
pub mod server;
pub mod types;

use std::fmt::Write as _;
use std::marker::PhantomData;

use hyper::Method;
use serde::Serialize;
use serde_json::Value;

pub use error::ResponseError;
pub use export::{Export, IfJournalLost, Scope};
pub use group::Group;

/// A request whose successful response is the JSON form of `T`. [`ResponseError::parse`] reads any other.
#[derive(Debug)]
#[must_use = "a call does nothing until it is sent"]
pub struct Call<T> {
    pub method: Method,
    /// The path and the query.
    pub path: String,
    pub body: Option<Value>,
    response: PhantomData<fn() -> T>,
}

/// Marks a response that is binary instead of JSON.
#[derive(Debug)]
#[non_exhaustive]
pub struct Binary;

impl<T> Call<T> {
    /// The same request, with its response read as another type, such as plain JSON.
    pub fn returning<U>(self) -> Call<U> {
        Call {
            method: self.method,
            path: self.path,
            body: self.body,
            response: PhantomData,
        }
    }

    fn new(method: Method, path: impl Into<String>) -> Self {
        Self {
            method,
            path: path.into(),
            body: None,
            response: PhantomData,
        }
    }

    fn with(mut self, body: &impl Serialize) -> Self {
        self.body = Some(serde_json::to_value(body).expect("a request is JSON"));
        self
    }

    /// Leaves out a parameter without a value, because an older server rejects one that it does not know.
    fn query(mut self, key: &str, value: Option<impl ToString>) -> Self {
        if let Some(value) = value {
            let separator = if self.path.contains('?') { '&' } else { '?' };
            self.path += &format!("{separator}{key}={}", escaped(&value.to_string()));
        }
        self
    }

    fn flag(self, key: &str, is_set: bool) -> Self {
        self.query(key, is_set.then_some(true))
    }
}

/// Percent-encodes a path segment or a query value.
fn escaped(text: &str) -> String {
    let mut escaped = String::new();
    for byte in text.bytes() {
        match byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
            true => escaped.push(char::from(byte)),
            false => write!(escaped, "%{byte:02X}").expect("a string grows"),
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_cannot_leave_their_place_in_the_path() {
        assert_eq!(Export::named("vm-a").get().path, "/api/exports/vm-a");
        assert_eq!(
            Export::named("../x y").drain().path,
            "/api/exports/..%2Fx%20y/drain"
        );
        assert_eq!(Group::named("../x y").get().path, "/api/groups/..%2Fx%20y");
    }

    #[test]
    fn a_query_has_only_the_parameters_that_are_set() {
        let how = types::DeleteQuery {
            volume: Some("a&b".to_owned()),
            ..Default::default()
        };
        assert_eq!(
            Export::named("a").purge(&how).path,
            "/api/exports/a?volume=a%26b&purge=true"
        );
        assert_eq!(
            Export::named("a").delete(&Default::default()).path,
            "/api/exports/a"
        );
    }
}
