//! Gets, lists and watches resources of any kind.

use std::ops::Bound;
use std::time::Duration;

use blixard_api::model::Name;

use super::Rules;
use crate::{Caller, ListOptions, Node, Page, Result};
use orchestrator_state::{ResourceError, State};

const CHANGE_WAIT_MAX: Duration = Duration::from_secs(20);

/// Statuses with their keys, and the cursor of the next page.
type Selection<T> = (Vec<(Name, T)>, Option<String>);

impl Node {
    /// Of an image's versions, the newest.
    pub async fn get<K: Rules>(&self, caller: &Caller, key: Name) -> Result<Page> {
        let status = self.read(|state| {
            K::statuses(state, &key)
                .pop()
                .filter(|_| K::is_visible(state, caller, &key))
        });
        let status = status
            .await?
            .ok_or_else(|| ResourceError::NotFound(K::KIND, key.clone()))?;
        let mut page = vec![(key, status)];
        K::observe(self, &mut page).await;
        let (key, status) = page.remove(0);
        self.show::<K>(caller, &key, status)
    }

    pub fn show<K: Rules>(&self, caller: &Caller, key: &Name, status: K::Status) -> Result<Page> {
        Page::of(
            &self
                .cluster
                .known()
                .look(|state| caller.present(state, (K::KIND, key), status, K::localize)),
        )
    }

    pub async fn list<K: Rules>(&self, caller: &Caller, list: &ListOptions) -> Result<Page> {
        self.wait_for_change(list.after).await;
        let (selected, revision) = self
            .read(|state| (select::<K>(state, caller, list), state.revision))
            .await?;
        let (mut page, cursor) = selected?;
        K::observe(self, &mut page).await;
        let items: Vec<_> = self.cluster.known().look(|state| {
            let present = |(key, status)| {
                let mut item = caller.present(state, (K::KIND, &key), status, K::localize);
                // Version 0.2.0 names the namespace on every page, also in a cluster without namespaces.
                if !list.is_whole() {
                    item.namespace = state.scope_of(K::KIND, &key).and_then(|it| it.parse().ok());
                }
                item
            };
            page.into_iter().map(present).collect()
        });
        Ok(Page {
            cursor,
            revision: Some(revision),
            ..Page::of(&items)?
        })
    }

    /// The keys of one page, and the cursor of the next.
    pub async fn page_keys<K: Rules>(
        &self,
        caller: &Caller,
        list: &ListOptions,
    ) -> Result<(Vec<Name>, Option<String>)> {
        let (page, cursor) = self
            .read(|state| select::<K>(state, caller, list))
            .await??;
        Ok((page.into_iter().map(|it| it.0).collect(), cursor))
    }

    async fn wait_for_change(&self, after: Option<u64>) {
        let known = self.cluster.known();
        let changed = known.until(|state| Some(state.revision) > after);
        tokio::time::timeout(CHANGE_WAIT_MAX, changed).await.ok();
    }
}

fn select<K: Rules>(
    state: &State,
    caller: &Caller,
    list: &ListOptions,
) -> Result<Selection<K::Status>> {
    let (size, position) = (list.page_size()?, list.position()?);
    let keys = state.keys(
        K::KIND,
        position
            .as_ref()
            .map_or(Bound::Unbounded, |it| Bound::Included(&it.0)),
    );
    let mut page: Vec<(Name, K::Status)> = Vec::new();
    for key in keys.filter(|it| list.matches(it.local()) && K::is_visible(state, caller, it)) {
        let listed = position
            .as_ref()
            .filter(|it| it.0 == *key)
            .map_or(0, |it| it.1);
        for (index, status) in K::statuses(state, key).into_iter().enumerate().skip(listed) {
            if page.len() == size {
                let cursor = if index == 0 {
                    page[size - 1].0.to_string()
                } else {
                    format!("{key}:{index}")
                };
                return Ok((page, Some(cursor)));
            }
            page.push((key.clone(), status));
        }
    }
    Ok((page, None))
}
