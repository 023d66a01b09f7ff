//! `glidefs fork`: a thin wrapper around the API.

use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;

use serde::Serialize;

use glidefs_client::Export;

use super::client::{Client, Said, block_on, request};
use super::{ForkArguments, Of};
use crate::control::{ForkDocument, ForkWait, ForkedDocument, MakeForkDocument};
use crate::program::text::{bytes_text, table};
use crate::program::{Failure, output};

/// Maximum exports in a fork tree.
const TREE_MAX: usize = 10_000;

pub(super) fn run(arguments: ForkArguments) -> Result<ExitCode, Failure> {
    let ForkArguments {
        of,
        name,
        request_id,
        live,
        json,
    } = arguments;
    let (parent, snapshot) = match of.export.split_once('@') {
        Some((parent, snapshot)) => (parent.to_owned(), Some(snapshot.to_owned())),
        None => (of.export.clone(), None),
    };
    let wanted = MakeForkDocument {
        name,
        snapshot,
        request_id,
        wait: live.then_some(ForkWait::Local),
    };
    let fork = request(&of.remote, Export::named(&parent).fork(&wanted))?;
    if json {
        output::json(&fork);
    } else {
        output::line(fork_text(&fork));
    }
    Ok(ExitCode::SUCCESS)
}

/// Prints the tree of an export's published forks.
pub(super) fn tree(of: &Of, json: bool) -> Result<ExitCode, Failure> {
    let client = Client::new(&of.remote)?;
    let tree = block_on(grown(&client, &of.export))?;
    if json {
        output::json(&tree);
    } else {
        output::line(tree_text(&tree));
    }
    Ok(ExitCode::SUCCESS)
}

/// An export and its forks.
#[derive(Debug, Default, Serialize)]
struct Tree {
    /// Empty for an unreadable fork.
    name: String,
    /// Set for an unreadable fork, as is `error`.
    #[serde(skip_serializing_if = "Option::is_none")]
    id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
    forks: Vec<Tree>,
}

/// The direct forks of one export.
#[derive(Debug, Default)]
struct Forks {
    names: Vec<String>,
    /// The indirect forks that still need its data.
    descendants: Vec<String>,
    /// These may be direct or indirect forks.
    unreadable: Vec<ForkedDocument>,
}

/// Builds the tree by requesting the direct forks of each export in turn.
async fn grown(client: &Client<'_>, root: &str) -> Result<Tree, Failure> {
    let mut children: BTreeMap<String, Forks> = BTreeMap::new();
    let mut left = vec![root.to_owned()];
    while let Some(name) = left.pop().or_else(|| adopt(root, &mut children)) {
        let forks = match direct_forks(client, &name).await? {
            Said::Yes(forks) => forks,
            // It was deleted since its parent listed it.
            Said::No(refusal) if refusal.is_not_found && name != root => Forks::default(),
            Said::No(refusal) => return Err(refusal.into_failure()),
        };
        left.extend(
            forks
                .names
                .iter()
                .filter(|it| !children.contains_key(*it))
                .cloned(),
        );
        children.insert(name, forks);
        if children.len() > TREE_MAX {
            return Err(Failure::refused(format!(
                "the tree below `{root}` has more than {TREE_MAX} exports; request a subtree from \
                 the API (docs/reference/http-api.md)"
            )));
        }
    }
    let mut top = children.remove(root).unwrap_or_default();
    // An adopted descendant may have turned out to be the fork of another one.
    let below = BTreeSet::from_iter(children.values().flat_map(|it| &it.names));
    top.names.retain(|it| !below.contains(it));
    top.names.sort();
    children.insert(root.to_owned(), top);
    Ok(plant(root, &mut children))
}

/// Moves a descendant that the tree lacks, because a volume in between is purged, directly below `root`.
fn adopt(root: &str, children: &mut BTreeMap<String, Forks>) -> Option<String> {
    loop {
        let name = children.get_mut(root)?.descendants.pop()?;
        if !children.contains_key(&name) {
            children.get_mut(root)?.names.push(name.clone());
            return Some(name);
        }
    }
}

async fn direct_forks(client: &Client<'_>, name: &str) -> Result<Said<Forks>, Failure> {
    let mut forks: Vec<ForkedDocument> = Vec::new();
    loop {
        let after = forks.last().map(|fork| fork.id.as_str());
        let page = match client.send(Export::named(name).forks(after)).await? {
            Said::Yes(page) => page,
            Said::No(refusal) => return Ok(Said::No(refusal)),
        };
        if page.is_empty() || forks.len() > TREE_MAX {
            let (unreadable, known): (Vec<_>, Vec<_>) =
                forks.into_iter().partition(|fork| fork.error.is_some());
            let [names, descendants] = [true, false].map(|is_direct| {
                let some = known.iter().filter(|fork| fork.direct == is_direct);
                Vec::from_iter(BTreeSet::from_iter(some.map(|fork| fork.name.clone())))
            });
            return Ok(Said::Yes(Forks {
                names,
                descendants,
                unreadable,
            }));
        }
        forks.extend(page);
    }
}

/// Builds the subtree at `name`. Consumes the entries of `children`, so that each export is expanded only once.
fn plant(name: &str, children: &mut BTreeMap<String, Forks>) -> Tree {
    let Forks {
        names, unreadable, ..
    } = children.remove(name).unwrap_or_default();
    let mut forks: Vec<Tree> = names.iter().map(|fork| plant(fork, children)).collect();
    forks.extend(unreadable.into_iter().map(|fork| Tree {
        id: Some(fork.id),
        error: fork.error,
        ..Tree::default()
    }));
    Tree {
        name: name.to_owned(),
        forks,
        ..Tree::default()
    }
}

fn tree_text(tree: &Tree) -> String {
    let mut lines = vec![tree.name.clone()];
    draw(&tree.forks, "", &mut lines);
    lines.join("\n")
}

fn draw(forks: &[Tree], before: &str, lines: &mut Vec<String>) {
    for (number, fork) in forks.iter().enumerate() {
        let is_last = number + 1 == forks.len();
        let (branch, below) = if is_last {
            ("└─ ", "   ")
        } else {
            ("├─ ", "│  ")
        };
        let text = match (&fork.id, &fork.error) {
            (Some(id), Some(error)) => format!("{id}: cannot be read: {error}"),
            _ => fork.name.clone(),
        };
        lines.push(format!("{before}{branch}{text}"));
        draw(&fork.forks, &format!("{before}{below}"), lines);
    }
}

fn fork_text(fork: &ForkDocument) -> String {
    let of = match &fork.snapshot {
        Some(snapshot) => format!("{}@{snapshot}", fork.parent),
        None => fork.parent.clone(),
    };
    let in_store = match fork.published {
        true => "yes",
        false => "not yet; only on this server",
    };
    let rows = [
        ["source".into(), of],
        ["size".into(), bytes_text(fork.size_bytes)],
        ["forked at".into(), format!("write {}", fork.cut_seq)],
        ["in the store".into(), in_store.into()],
    ];
    table(["fork", &fork.name], &rows)
}
