//! Turns the JSON of a spec back into what its user wrote.
//!
//! The released types store the class `durable` as `replicated` with the pool `store`, and a deployment's `autoscale` in
//! its template. The API accepts both forms.

use serde::Deserialize as _;
use serde_json::{Value, json};

use crate::storage::Backing;

/// The keys of a class and its pool, in a volume and in a VM.
const CLASS_KEYS: [(&str, &str); 2] = [("class", "pool"), ("storage_class", "storage_pool")];

/// Rewrites a spec of any kind.
pub fn restore(spec: &mut Value) {
    restore_class(spec);
    let template = spec.get_mut("template").and_then(Value::as_object_mut);
    if let Some(rules) = template.and_then(|it| it.remove("autoscale")) {
        spec["autoscale"] = rules;
    }
}

/// Rewrites only the class, so that one key holds all of it.
pub fn restore_class(spec: &mut Value) {
    if let Some(template) = spec.get_mut("template") {
        restore_class(template);
    }
    let Some(fields) = spec.as_object_mut() else {
        return;
    };
    for (class, pool) in CLASS_KEYS {
        let stored = json!({"class": fields.get(class), "pool": fields.get(pool)});
        if let Some(backing) = Backing::deserialize(stored)
            .ok()
            .filter(Backing::is_durable)
        {
            fields.insert(class.to_owned(), backing.to_string().into());
            fields.remove(pool);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::apply::differences;
    use crate::deployment::DeploymentSpec;
    use crate::storage::VolumeSpec;

    #[test]
    fn a_deployment_reads_back_as_it_was_written() {
        let rules = json!({"min": 0, "max": 3, "requests": 10, "scale_down_after_s": 60});
        let env = json!({"class": "replicated", "pool": "store"});
        let template =
            json!({"image": "os", "health": {"port": 80}, "storage_class": "durable", "env": env});
        let written = json!({"name": "web", "autoscale": rules, "template": template});
        let spec = DeploymentSpec::deserialize(written).unwrap();
        let mut shown = json!(spec);
        restore(&mut shown);
        assert_eq!(shown["autoscale"], rules);
        assert_eq!(shown["template"]["storage_class"], "durable");
        assert_eq!(shown["template"]["env"], env);
        assert_eq!(shown["template"].get("autoscale"), None);
        assert_eq!(shown["template"].get("storage_pool"), None);
        assert_eq!(DeploymentSpec::deserialize(&shown).unwrap(), spec);
        shown["template"]["autoscale"] = json!({"max": 9, "requests": 10});
        let error = DeploymentSpec::deserialize(shown).unwrap_err();
        assert!(error.to_string().contains("differ"), "{error}");
    }

    #[test]
    fn only_a_durable_volume_loses_its_pool() {
        for written in [
            json!({"class": "durable"}),
            json!({"class": "replicated"}),
            json!({"class": "rbd", "pool": "store"}),
        ] {
            let mut written = written;
            (written["name"], written["size_gb"]) = ("data".into(), 1.into());
            let mut shown = json!(VolumeSpec::deserialize(&written).unwrap());
            restore(&mut shown);
            for key in ["class", "pool"] {
                assert_eq!(shown.get(key), written.get(key));
            }
        }
    }

    #[test]
    fn a_change_of_class_is_one_difference() {
        let durable = json!({"storage_class": "replicated", "storage_pool": "store"});
        assert_eq!(
            differences(&json!({"storage_class": "replicated"}), &durable),
            [r#"storage_class: "replicated" -> "durable""#]
        );
    }
}
