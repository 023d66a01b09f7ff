//! Translates between the names of requests and responses, and the keys of the state. Pure.

use blixard_api::image::FROM_PREFIX;
use blixard_api::model::{DiskSpec, Name};
use blixard_api::namespace::{DEFAULT, SEPARATOR, localize_text};
use blixard_api::resource::Namespaced;

use super::Rules;
use crate::{ApiError, Caller, Result};
use orchestrator_runtime::clock::now_ms;
use orchestrator_state::{Footprint, Kind, State};

/// How a spec relates to a name in it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Link {
    Defines,
    Uses,
    /// The source of a disk, which for an admin can also be an export that the cluster does not manage.
    Forks,
}

pub type Visit<'a> = &'a mut dyn FnMut(Link, Kind, &mut Name);

/// Visits the spec's own name, and then its references.
pub(super) fn visit_all<K: Rules>(spec: &mut K::Spec, visit: Visit<'_>) {
    visit(Link::Defines, K::KIND, K::name(spec));
    K::references(spec, visit);
}

/// Visits the image or volume in a disk's `from`.
pub(super) fn visit_source(disk: &mut DiskSpec, visit: Visit<'_>) {
    match &mut disk.from {
        Some(from) if from.starts_with(FROM_PREFIX) => {
            visit_within(from, FROM_PREFIX, |it| visit(Link::Uses, Kind::Image, it));
        }
        Some(from) => visit_within(from, "", |it| visit(Link::Forks, Kind::Volume, it)),
        None => {}
    }
}

/// Visits the name between `prefix` and any version or snapshot.
pub(super) fn visit_within(text: &mut String, prefix: &str, visit: impl FnOnce(&mut Name)) {
    if let Some(rest) = text.strip_prefix(prefix)
        && let (name, suffix) = rest.split_at(rest.find([':', '@']).unwrap_or(rest.len()))
        && let Ok(mut name) = name.parse::<Name>()
    {
        visit(&mut name);
        *text = format!("{prefix}{name}{suffix}");
    }
}

pub(super) fn footprint<K: Rules>(spec: &K::Spec) -> Footprint {
    let mut footprint = Footprint::default();
    // Only admins write the other kinds, and their keys need no claim.
    if K::INFO.is_namespaced && !K::INFO.may_be_global {
        visit_all::<K>(&mut spec.clone(), &mut |link, kind, key| match link {
            Link::Defines => footprint.defines.push((kind, key.clone())),
            Link::Uses | Link::Forks => footprint.uses.push((kind, key.clone())),
        });
    }
    footprint
}

impl Caller {
    /// The key of a name in a request's body.
    pub fn key(&self, state: &State, link: Link, kind: Kind, name: &Name) -> Result<Name> {
        let namespace = self.namespace.as_ref();
        let key = match link {
            Link::Defines => state.key_for(namespace, kind, name, now_ms()),
            Link::Uses | Link::Forks => state.key_of_reference(namespace, kind, name, now_ms()),
        };
        let is_managed = || {
            name.qualifier().is_none()
                && (state.exists(kind, &key)
                    || state.deleted_disk(&key, &state.home(kind, &key)).is_some())
        };
        if self.is_peer || link == Link::Forks && self.is_admin() && !is_managed() {
            Ok(name.clone())
        } else if name.qualifier().is_some() || name.as_str().is_empty() {
            Err(ApiError::invalid(format!(
                "invalid {kind} name `{name}`: give a name without `{SEPARATOR}`, and choose its namespace with --namespace"
            )))
        } else {
            Ok(key)
        }
    }

    /// Prepares an item about the resource `key` for this caller.
    pub fn present<T>(
        &self,
        state: &State,
        (kind, key): (Kind, &Name),
        mut item: T,
        localize: impl FnOnce(&mut T, &Localizer<'_>),
    ) -> Namespaced<T> {
        if self.is_peer {
            return Namespaced::new(None, item);
        }
        let namespace = state.scope_of(kind, key);
        localize(
            &mut item,
            &Localizer {
                namespace,
                reader: self.namespace.as_ref(),
            },
        );
        // Released clients reject the field in some responses, and never saw it in a cluster without namespaces.
        let shown = namespace.filter(|_| !state.tenancy.namespaces.is_empty());
        Namespaced::new(shown.and_then(|it| it.parse().ok()), item)
    }
}

/// Turns the keys in one resource back into names.
pub struct Localizer<'a> {
    pub namespace: Option<&'a str>,
    /// The namespace of the request.
    pub reader: Option<&'a Name>,
}

impl Localizer<'_> {
    pub fn name(&self, key: &mut Name) {
        if key
            .qualifier()
            .is_some_and(|it| Some(it) == self.namespace || it == DEFAULT)
        {
            *key = key.to_local();
        }
    }

    pub fn spec<K: Rules>(&self, spec: &mut K::Spec) {
        visit_all::<K>(spec, &mut |_, _, key| self.name(key));
    }

    /// A reader without a namespace keeps the keys, so that the commands in a message reach the right resource.
    pub fn text(&self, text: &mut String) {
        if let Some(namespace) = self.reader {
            *text = localize_text(text, namespace);
        }
    }
}
