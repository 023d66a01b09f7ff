//! Images. An import uploads each version.

use blixard_api::apply::{Action, Declaration};
use blixard_api::image::{Image, ImageRef};
use blixard_api::kinds;
use blixard_api::model::Name;
use blixard_api::requests::Options;

use super::{Deletion, Diff, Host, Localizer, Rules};
use crate::{ApiError, Node, Result};
use orchestrator_state::{Change, Done, ImageChange, Kind, State};

impl Rules for kinds::Image {
    const IS_CREATED_FROM_SPEC: bool = false;
    const SAMPLE: [&str; 2] = ["{}", "{}"];

    fn statuses(state: &State, key: &Name) -> Vec<Self::Status> {
        let mut versions = Vec::from_iter(state.images().filter(|it| it.name == *key).cloned());
        versions.sort_by_key(|it| it.version);
        versions
    }

    fn localize(status: &mut Self::Status, names: &Localizer<'_>) {
        names.name(&mut status.name);
    }

    fn current(state: &State, key: &Name) -> Option<Self::Spec> {
        state.contains(Kind::Image, key).then(|| key.clone().into())
    }

    fn diff(state: &State, spec: &Self::Spec, own: &Declaration, _: &[Declaration]) -> Diff {
        match state.find_image(&ImageRef {
            name: spec.name.clone(),
            version: None,
        }) {
            Ok(newest) if own.digest.is_none() || newest.origin == own.digest => Diff::default(),
            _ => Diff::default().with(Action::Upload, "new version"),
        }
    }

    fn changes(_: &State, spec: Self::Spec, host: &Host) -> Result<Vec<Change>> {
        let id = host.random_id();
        let image = Image {
            id: id.clone(),
            name: spec.name,
            version: 0,
            is_ready: false,
            created_ms: 0,
            command_line: String::new(),
            parts: [].into(),
            firmware: None,
            origin: None,
        };
        Ok(vec![
            Change::Image(ImageChange::Add(image)),
            Change::Image(ImageChange::Ready { id }),
        ])
    }

    async fn put(_: &Node, _: Self::Spec, _: Action, _: &Options) -> Result<Done> {
        Err(ApiError::invalid(
            "an image needs its content; use `blixard image import`",
        ))
    }

    async fn delete(node: &Node, key: Name, _: Deletion, _: &Options) -> Result<Done> {
        node.delete_image(&ImageRef {
            name: key,
            version: None,
        })
        .await?;
        node.read(|state| Done {
            revision: state.revision,
        })
        .await
    }
}
