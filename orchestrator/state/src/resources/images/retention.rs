//! Which version a new one shares its data with, and which versions an import deletes. Pure.

use std::collections::{BTreeMap, BTreeSet};

use blixard_api::image::Image;
use blixard_api::model::{DiskSpec, Name};

use super::VERSIONS_MAX;
use crate::{Kind, State};

/// The newest versions of an image that stay even if nothing uses them.
const KEPT_VERSIONS: usize = 50;
/// Above this many versions in the cluster, only the newest of a series stays.
const CROWDED: usize = VERSIONS_MAX / 10 * 9;

impl State {
    /// The version that the next one of this name probably has the most in common with.
    pub fn previous_image(&self, name: &Name) -> Option<&Image> {
        let words = generated_words(name);
        let likeness = |it: &Image| {
            let pairs = generated_words(&it.name).into_iter().zip(&words);
            (it.name == *name, pairs.take_while(|(a, b)| a == *b).count())
        };
        let versions = self.versions_beside(name).into_iter();
        versions
            .filter(|it| likeness(it) > (false, 0))
            .max_by_key(|it| likeness(it))
    }

    /// The IDs of the unused versions to delete once `name` has a new one, oldest first.
    pub fn expired_images(&self, name: &Name) -> Vec<Name> {
        let (versions, used) = (self.versions_beside(name), self.used_images());
        let mut excess = self.images().count().saturating_sub(CROWDED);
        let mut expired = Vec::new();
        for (at, image) in versions.iter().enumerate() {
            let mut newer = versions[at + 1..].iter();
            let is_old = image.name == *name
                && newer.clone().filter(|it| it.name == *name).count() >= KEPT_VERSIONS;
            if !used.contains(&image.id)
                && (is_old || excess > 0 && newer.any(|it| is_same_series(&it.name, &image.name)))
            {
                excess = excess.saturating_sub(1);
                expired.push(image.id.clone());
            }
        }
        expired
    }

    /// The ready versions in the namespace of this image, oldest first.
    fn versions_beside(&self, name: &Name) -> Vec<&Image> {
        let home = self.namespace_of(Kind::Image, name);
        let ready = self.images().filter(|it| it.is_ready);
        let mut versions =
            Vec::from_iter(ready.filter(|it| self.namespace_of(Kind::Image, &it.name) == home));
        // A clock that was ahead must not make a later version look older.
        let mut latest = BTreeMap::<&Name, u64>::new();
        versions.sort_by_key(|it| it.version);
        let mut timed = Vec::from_iter(versions.into_iter().map(|image| {
            let at_ms = latest.entry(&image.name).or_default();
            *at_ms = image.created_ms.max(*at_ms);
            (*at_ms, image)
        }));
        timed.sort_by_key(|(at_ms, _)| *at_ms);
        timed.into_iter().map(|(_, image)| image).collect()
    }

    /// Includes what a rollback or a restore from a backup or the trash would need.
    fn used_images(&self) -> BTreeSet<&Name> {
        let templates = self.deployments.values().flat_map(|it| it.templates());
        let functions = self.functions.all.values().flat_map(|function| {
            let specs = function
                .versions
                .iter()
                .filter_map(|it| function.spec_of(it.number));
            specs.filter_map(|it| it.root_image())
        });
        let named = templates
            .flat_map(|it| it.spec.disks.iter().filter_map(DiskSpec::image))
            .chain(functions)
            .filter_map(|it| Some(&self.find_image(&it).ok()?.id));
        let of_vms = self.vms.values().flat_map(|it| it.images.values());
        of_vms
            .chain(self.archive.kernel_images())
            .chain(named)
            .collect()
    }
}

/// Each tag that a VM pulls has an image of its own, such as `web-1-2-0a1b2c3d`. Returns the words before the hash, or none for other names.
fn generated_words(name: &Name) -> Vec<&str> {
    let mut words = Vec::from_iter(name.local().split('-'));
    let hash = words.pop().unwrap_or_default();
    let is_date = hash.starts_with("20") && hash.bytes().all(|it| it.is_ascii_digit());
    if hash.len() != 8 || is_date || !hash.bytes().all(|it| it.is_ascii_hexdigit()) {
        words.clear();
    }
    words
}

/// Generated names are a series if they are equal up to the first later word with a digit, which is taken for the tag.
fn is_same_series(a: &Name, b: &Name) -> bool {
    let [first, second] = [a, b].map(|name| {
        let mut words = generated_words(name);
        let tag = words
            .iter()
            .skip(1)
            .position(|it| it.bytes().any(|byte| byte.is_ascii_digit()));
        words.truncate(tag.map_or(words.len(), |at| at + 1));
        words
    });
    a == b || !first.is_empty() && first == second
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::ImageChange;

    /// Returns the versions that the import deletes.
    fn import(state: &mut State, name: &str, at_ms: u64) -> Vec<String> {
        let id: Name = format!("id{at_ms}").parse().unwrap();
        let image = json!({"id": id, "name": name, "version": 0, "is_ready": false, "created_ms": 0, "command_line": "", "parts": {}});
        let add = ImageChange::Add(serde_json::from_value(image).unwrap());
        for change in [add, ImageChange::Ready { id }] {
            state.change_image(&change, at_ms).unwrap();
        }
        let expired = state.expired_images(&name.parse().unwrap()).into_iter();
        Vec::from_iter(expired.map(|id| {
            let version = state.image(&id).unwrap().to_string();
            state
                .change_image(&ImageChange::Remove { id }, at_ms)
                .unwrap();
            version
        }))
    }

    #[test]
    fn an_import_deletes_old_versions_unless_a_deployment_has_them() {
        let mut state = State::default();
        import(&mut state, "web", 1);
        let spec = json!({"name": "web", "replicas": 0, "template": {"image": "web", "health": {"port": 80}}});
        let put = crate::DeploymentChange::Put(serde_json::from_value(spec).unwrap());
        state.change_deployment(&put, 1).unwrap();
        let deleted = Vec::from_iter((2..=53).flat_map(|at| import(&mut state, "web", at)));
        assert_eq!(deleted, ["web:2", "web:3"]);
    }

    #[test]
    fn a_pipeline_that_pulls_a_new_tag_each_time_never_meets_the_limit() {
        let mut state = State::default();
        import(&mut state, "kept", 1);
        for (at, name) in (0..).zip(["web-api-1-0123abcd", "db-20270104", "db-20270105"]) {
            import(&mut state, name, 2 + at);
        }
        let deleted =
            (5..1010).flat_map(|at| import(&mut state, &format!("web-{at}-0123abcd"), at));
        assert_eq!(Vec::from_iter(deleted)[0], "web-5-0123abcd:1");
        assert_eq!(state.images().count(), CROWDED);
        let previous = |name: &str| Some(state.previous_image(&name.parse().unwrap())?.to_string());
        assert_eq!(previous("web-2-ffffffff").unwrap(), "web-1009-0123abcd:1");
        assert_eq!(
            previous("web-1000-0123abcd").unwrap(),
            "web-1000-0123abcd:1"
        );
        assert_eq!(
            previous("web-api-2-ffffffff").unwrap(),
            "web-api-1-0123abcd:1"
        );
        assert_eq!(previous("web"), None);
    }
}
