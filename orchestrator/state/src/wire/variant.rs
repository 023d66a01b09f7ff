//! Tells which enum a JSON value belongs to, by its tag alone. Pure.

use serde::de::{self, DeserializeOwned, IntoDeserializer as _};
use serde_json::Value;

/// Whether `T` has the variant that `json` names, as in `"wake"` or `{"wake": …}`.
pub(super) fn is_variant_of<T: DeserializeOwned>(json: &Value) -> bool {
    let tag = match json {
        Value::Object(fields) => fields.keys().next().map(String::as_str),
        other => other.as_str(),
    };
    tag.is_some_and(|tag| !matches!(T::deserialize(tag.into_deserializer()), Err(Mismatch::Tag)))
}

#[derive(Debug, thiserror::Error)]
enum Mismatch {
    #[error("the enum has no such variant")]
    Tag,
    #[error("the variant has fields")]
    Fields,
}

impl de::Error for Mismatch {
    fn custom<T: std::fmt::Display>(_why: T) -> Self {
        Self::Fields
    }

    fn unknown_variant(_variant: &str, _expected: &'static [&'static str]) -> Self {
        Self::Tag
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::Change;

    #[test]
    fn an_error_names_the_bad_field_of_a_known_change() {
        let error = |json| {
            serde_json::from_value::<Change>(json)
                .unwrap_err()
                .to_string()
        };
        assert_eq!(error(json!({"wake": {}})), "missing field `vm`");
        assert!(error(json!({"later": {}})).starts_with("unknown variant `later`"));
    }
}
