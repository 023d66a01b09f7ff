//! Lists all volumes of the prefix in pages, including those that exist only in the store. Meant for operators: it
//! costs a LIST, and one GET per volume that this node does not hold.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use world::World;

use glidefs_volume::Bucket;
use world::race::join_all;

use super::answer::Answer;
use super::errors::unavailable;
use crate::control::ExportDocument;
use crate::export::document::of_parts;
use crate::export::registry::Registry;

/// Volumes per page. The client continues from the last name.
const PAGE_MAX: usize = 200;
/// Concurrent root reads.
const READS_MAX: usize = 16;

/// The volumes after the name `after`, in key order. `here` holds this node's volumes. A purged volume is listed as
/// `deleted` until its purge is complete.
pub(super) async fn list_stored<W: World>(
    registry: &Registry<W>,
    here: Vec<ExportDocument>,
    after: &str,
) -> Answer<Vec<ExportDocument>> {
    let failed = |error| unavailable(format!("the store is unavailable: {error}"));
    let bucket = registry
        .context()
        .lazy_bucket
        .bucket()
        .await
        .map_err(failed)?;
    let stored = Box::pin(bucket.volumes_after(after, PAGE_MAX)).await;
    let stored = stored.map_err(failed)?.into_iter();
    let stored = stored.map(|found| found.name.to_string()).collect();
    let page = page(here, stored, after);
    // Another node may have grown or purged a volume since this one closed it.
    let is_current = |it: &ExportDocument| it.role != "closed";
    let outdated = page
        .iter()
        .filter(|(_, known)| !known.as_ref().is_some_and(is_current));
    let names: Vec<String> = outdated.map(|(name, _)| name.clone()).collect();
    let mut read = read_all(&bucket, &names).await;
    let known = |(name, here): Row| match (here, read.remove(&name)) {
        (Some(here), Some(root)) if root.is_deleted() && !here.has_unpublished() => Some(root),
        (Some(mut here), Some(root)) if root.volume == here.volume => {
            here.size_bytes = root.size_bytes;
            Some(here)
        }
        (here, root) => here.or(root),
    };
    Ok(page.into_iter().filter_map(known).collect())
}

type Row = (String, Option<ExportDocument>);

/// Merges the local and stored names after `after` into one page. No name is skipped, because each list is complete up
/// to its own last name.
fn page(here: Vec<ExportDocument>, stored: Vec<String>, after: &str) -> Vec<Row> {
    // Sort like the store's keys, which end in a slash: `a-b/` comes before `a/`.
    let key = |name: &str| format!("{name}/");
    let mut rows: BTreeMap<String, Row> = BTreeMap::new();
    for name in stored {
        rows.insert(key(&name), (name, None));
    }
    for export in here {
        rows.insert(key(&export.name), (export.name.clone(), Some(export)));
    }
    let from = if after.is_empty() {
        String::new()
    } else {
        key(after)
    };
    let rows = rows.into_iter().filter(|(key, _)| *key > from);
    rows.map(|(_, row)| row).take(PAGE_MAX).collect()
}

/// Describes each volume from its root. An unreadable root does not fail the listing.
async fn read_all<W: World>(
    bucket: &Bucket<W>,
    names: &[String],
) -> BTreeMap<String, ExportDocument> {
    let next = Cell::new(0);
    let found = RefCell::new(BTreeMap::new());
    let worker = || async {
        while let Some(name) = names.get(next.replace(next.get() + 1)) {
            let document = match Box::pin(bucket.root(name)).await {
                Ok(Some(root)) => of_parts(name, None, Some(&root)),
                Ok(None) => unreadable(name),
                Err(error) => {
                    tracing::warn!(export = name, %error, "cannot read the volume's root; listing it without details");
                    unreadable(name)
                }
            };
            found.borrow_mut().insert(name.clone(), document);
        }
    };
    let workers = READS_MAX.min(names.len());
    join_all((0..workers).map(|_| worker()).collect()).await;
    found.into_inner()
}

fn unreadable(name: &str) -> ExportDocument {
    let mut document = of_parts(name, None, None);
    "unreadable".clone_into(&mut document.role);
    document
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_meet_every_name_once_in_the_order_of_keys() {
        let here = || vec![of_parts("m-here", None, None), of_parts("a", None, None)];
        let mut all: Vec<String> = (0..PAGE_MAX * 2).map(|n| format!("vm.{n:04}")).collect();
        all.extend(["a", "a-b", "a.b", "vm"].map(str::to_owned));
        all.sort_by_key(|name| format!("{name}/"));
        let (mut met, mut after) = (Vec::new(), String::new());
        loop {
            // Simulate the store's listing after the given name.
            let from = format!("{after}/");
            let behind = all
                .iter()
                .filter(|n| after.is_empty() || format!("{n}/") > from);
            let stored = behind.take(PAGE_MAX).cloned().collect();
            let page = page(here(), stored, &after);
            let Some((last, _)) = page.last() else {
                break;
            };
            after.clone_from(last);
            met.extend(
                page.into_iter()
                    .map(|(name, known)| (name, known.is_some())),
            );
        }
        let known: Vec<&str> = met.iter().filter(|m| m.1).map(|m| m.0.as_str()).collect();
        assert_eq!(known, ["a", "m-here"]);
        let names: Vec<String> = met.into_iter().map(|m| m.0).collect();
        all.push("m-here".to_owned());
        all.sort_by_key(|name| format!("{name}/"));
        assert_eq!(names, all);
    }
}
