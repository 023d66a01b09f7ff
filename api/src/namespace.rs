//! Qualified names. Pure.
//!
//! A name is unique within its kind and namespace. The cluster stores a resource under a *key*, which is unique in the
//! cluster: `NAMESPACE__NAME`, or the bare name in `default` and for resources of version 0.2.0. Exports, files on the
//! nodes and the nodes' logs use the key.

use crate::model::Name;

pub const DEFAULT: &str = "default";
/// No name contains it, and it is valid in exports, paths, URLs and Lambda function names.
pub const SEPARATOR: &str = "__";

impl Name {
    /// The namespace that is a part of this key.
    pub fn qualifier(&self) -> Option<&str> {
        Some(self.0.split_once(SEPARATOR)?.0)
    }

    /// The name within its namespace.
    pub fn local(&self) -> &str {
        self.0.split_once(SEPARATOR).map_or(&self.0, |it| it.1)
    }

    #[must_use]
    pub fn to_local(&self) -> Self {
        Self(self.local().to_owned())
    }

    #[must_use]
    pub fn qualified(&self, namespace: &Self) -> Self {
        Self(format!("{namespace}{SEPARATOR}{}", self.local()))
    }
}

/// Removes the qualifier of `namespace` from the keys in a message.
pub fn localize_text(text: &str, namespace: &Name) -> String {
    let prefix = format!("{namespace}{SEPARATOR}");
    let is_boundary = |it: char| !it.is_ascii_alphanumeric() && !"-_./".contains(it);
    text.split_inclusive(is_boundary)
        .map(|word| word.strip_prefix(&prefix).unwrap_or(word))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_has_at_most_one_qualifier() {
        let key: Name = "shop__web-1".parse().unwrap();
        assert_eq!((key.qualifier(), key.local()), (Some("shop"), "web-1"));
        for text in ["a_b", "a___b", "a__b__c", "__a", "a__", "a-__b"] {
            assert!(text.parse::<Name>().is_err(), "{text}");
        }
        let longest: Name = format!("{0}__{0}", "a".repeat(63)).parse().unwrap();
        assert!(longest.as_export().as_str().len() <= 63);
    }

    #[test]
    fn a_message_keeps_paths_and_other_namespaces() {
        assert_eq!(
            localize_text(
                "`shop__a`: stop shop__a, my-shop__a, logs/shop__a",
                &"shop".parse().unwrap()
            ),
            "`a`: stop a, my-shop__a, logs/shop__a"
        );
    }
}
