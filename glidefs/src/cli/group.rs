//! `glidefs group …`: a thin wrapper around the API.

use std::collections::BTreeMap;
use std::process::ExitCode;

use serde::Serialize;

use glidefs_client::{Call, Export, Group};

use super::client::{Client, block_on, request};
use super::{GroupCommand, OfGroup, Remote, gc, operation};
use crate::control::{
    ForkGroupDocument, FormGroupDocument, GroupDocument, GroupSnapshotDocument, OperationDocument,
    RestoreDocument, TakeSnapshotDocument,
};

use crate::program::text::{bytes_text, table};
use crate::program::{Failure, output};

/// Maximum pages to fetch when listing groups.
const PAGES_MAX: u32 = 1000;

pub(super) fn run(command: GroupCommand) -> Result<ExitCode, Failure> {
    match command {
        GroupCommand::Make {
            group,
            members,
            no_wait,
            request_id,
        } => make(&group, members, request_id, no_wait),
        GroupCommand::Show { group } => {
            let found = request(&group.remote, Group::named(&group.group).get())?;
            tell(group.json, &found, group_text);
            Ok(ExitCode::SUCCESS)
        }
        GroupCommand::Set {
            members,
            name,
            remote,
            json,
        } => set(&remote, &members, name, json),
        GroupCommand::List { remote, json } => list(&remote, json),
        GroupCommand::Snapshot {
            group,
            name,
            list,
            request_id,
        } => match list {
            true => list_snapshots(&group),
            false => take_snapshot(&group, TakeSnapshotDocument { name, request_id }),
        },
        GroupCommand::Restore {
            group,
            name,
            before,
            no_wait,
            request_id,
        } => {
            let wanted = RestoreDocument {
                snapshot: name.clone(),
                before,
                request_id,
            };

            let done = format!("Restored all members of {0} to {0}@{name}", group.group);
            finish(
                &group,
                Group::named(&group.group).restore(&wanted),
                no_wait,
                &done,
            )
        }
        GroupCommand::Fork {
            group,
            name,
            members,
            request_id,
        } => fork(&group, name, &members, request_id),
        GroupCommand::End {
            group,
            no_wait,
            request_id,
        } => {
            let done = format!(
                "Dissolved group {}: its members are now independent volumes",
                group.group
            );
            let call = Group::named(&group.group).dissolve(request_id.as_deref());
            finish(&group, call, no_wait, &done)
        }
    }
}

fn set(
    remote: &Remote,
    members: &[String],
    name: Option<String>,
    json: bool,
) -> Result<ExitCode, Failure> {
    let (first, with) = members.split_first().expect("the parser requires one");
    let regrouped = request(remote, Export::named(first).regroup(with.to_vec(), name))?;
    tell(json, &regrouped, |_| match with {
        [] => format!("{first} is in no group"),
        _ => format!("{} are published together", members.join(", ")),
    });
    Ok(ExitCode::SUCCESS)
}

/// Prints JSON or human-readable text.
fn tell<T: Serialize>(json: bool, document: &T, text: impl FnOnce(&T) -> String) {
    if json {
        output::json(document);
    } else {
        output::line(text(document));
    }
}

/// Starts an operation and prints its outcome.
fn finish(
    group: &OfGroup,
    call: Call<OperationDocument>,
    no_wait: bool,
    done: &str,
) -> Result<ExitCode, Failure> {
    let client = Client::new(&group.remote)?;
    let operation = block_on(operation::run(&client, call, !no_wait))?;
    if no_wait || group.json {
        return gc::show(&operation, group.json);
    }
    or_failed(&operation)?;
    output::line(done);
    Ok(ExitCode::SUCCESS)
}

fn or_failed(operation: &OperationDocument) -> Result<(), Failure> {
    match &operation.error {
        Some(error) => Err(Failure::refused(error.clone())),
        None => Ok(()),
    }
}

fn make(
    group: &OfGroup,
    members: Vec<String>,
    request_id: Option<String>,
    no_wait: bool,
) -> Result<ExitCode, Failure> {
    let first = members.first().cloned().unwrap_or_default();
    let wanted = FormGroupDocument {
        name: group.group.clone(),
        members,
        request_id,
    };
    let client = Client::new(&group.remote)?;

    let operation = block_on(operation::run(&client, Group::form(&wanted), !no_wait))?;
    if no_wait {
        return gc::show(&operation, group.json);
    }
    or_failed(&operation)?;
    // Look the group up by id, because names need not be unique.
    let id = request(&group.remote, Export::named(&first).get())?
        .group
        .map(|it| it.id);
    let which = id.unwrap_or_else(|| group.group.clone());
    tell(
        group.json,
        &request(&group.remote, Group::named(&which).get())?,
        group_text,
    );
    Ok(ExitCode::SUCCESS)
}

fn list(remote: &Remote, json: bool) -> Result<ExitCode, Failure> {
    let client = Client::new(remote)?;
    let groups = block_on(list_all(&client))?;
    tell(json, &groups, |it| list_text(it));
    Ok(ExitCode::SUCCESS)
}

async fn list_all(client: &Client<'_>) -> Result<Vec<GroupDocument>, Failure> {
    let mut groups: Vec<GroupDocument> = Vec::new();
    for _page in 0..PAGES_MAX {
        let after = groups.last().map(|group| group.id.as_str());
        let page = client.send(Group::list(after)).await?.or_refused()?;
        if page.is_empty() {
            // Hide groups whose creation was aborted.
            groups.retain(|group| group.state != "given-up");
            groups.sort_by(|a, b| a.name.cmp(&b.name));
            return Ok(groups);
        }
        groups.extend(page);
    }
    Err(Failure::refused(format!(
        "too many groups to list (more than {}); use the paginated API (docs/reference/http-api.md)",
        groups.len()
    )))
}

fn list_snapshots(group: &OfGroup) -> Result<ExitCode, Failure> {
    let snapshots = request(&group.remote, Group::named(&group.group).snapshots())?;
    tell(group.json, &snapshots, |it| snapshots_text(it));
    Ok(ExitCode::SUCCESS)
}

fn take_snapshot(group: &OfGroup, wanted: TakeSnapshotDocument) -> Result<ExitCode, Failure> {
    let taken = request(
        &group.remote,
        Group::named(&group.group).take_snapshot(&wanted),
    )?;
    tell(group.json, &taken, snapshot_text);
    Ok(ExitCode::SUCCESS)
}

fn fork(
    group: &OfGroup,
    name: String,
    members: &[String],
    request_id: Option<String>,
) -> Result<ExitCode, Failure> {
    let forks = forks_of(members)?;
    let (which, snapshot) = match group.group.split_once('@') {
        Some((which, snapshot)) => (which, Some(snapshot.to_owned())),
        None => (group.group.as_str(), None),
    };
    let wanted = ForkGroupDocument {
        name,
        members: forks,
        snapshot,
        request_id,
    };
    let forked = request(&group.remote, Group::named(which).fork(&wanted))?;
    tell(group.json, &forked, group_text);
    Ok(ExitCode::SUCCESS)
}

/// Parses `MEMBER=FORK` arguments.
fn forks_of(members: &[String]) -> Result<BTreeMap<String, String>, Failure> {
    let mut forks = BTreeMap::new();
    for member in members {
        let (of, to) = member.split_once('=').ok_or_else(|| {
            Failure::unusable(format!(
                "`{member}`: expected MEMBER=FORK, a member name and the name of its fork"
            ))
        })?;
        if let Some(other) = forks.insert(of.to_owned(), to.to_owned()) {
            return Err(Failure::unusable(format!(
                "`{member}`: member `{of}` already has the fork `{other}`; name each member once"
            )));
        }
    }
    Ok(forks)
}

fn list_text(groups: &[GroupDocument]) -> String {
    let rows: Vec<_> = groups
        .iter()
        .map(|it| {
            let members = it.members.iter().map(|member| member.name.as_str());
            let members = members.collect::<Vec<_>>().join(", ");
            [it.name.clone(), it.id.clone(), it.state.clone(), members]
        })
        .collect();
    table(["NAME", "ID", "STATE", "MEMBERS"], &rows)
}

fn group_text(group: &GroupDocument) -> String {
    let head = [
        ["id".into(), group.id.clone()],
        ["state".into(), group.state.clone()],
    ];
    let rows: Vec<_> = group
        .members
        .iter()
        .map(|it| {
            [
                it.name.clone(),
                bytes_text(it.size_bytes),
                it.role.clone(),
                it.clients.to_string(),
                bytes_text(it.dirty_bytes),
                format!("{} of {}", it.published_seq, it.last_seq),
                it.owner.clone(),
            ]
        })
        .collect();
    let columns = [
        "MEMBER",
        "SIZE",
        "ROLE",
        "CLIENTS",
        "DIRTY",
        "PUBLISHED",
        "OWNER",
    ];
    let head = table(["group", &group.name], &head);
    format!("{head}\n\n{}", table(columns, &rows))
}

fn snapshots_text(snapshots: &[GroupSnapshotDocument]) -> String {
    let rows: Vec<_> = snapshots
        .iter()
        .map(|it| [it.name.clone(), it.taken_at.clone(), writes_text(it)])
        .collect();
    table(["NAME", "TAKEN", "WRITES"], &rows)
}

fn snapshot_text(snapshot: &GroupSnapshotDocument) -> String {
    let connect = snapshot.members.iter();
    let connect = connect.map(|it| format!("{}@{}", it.export, it.name));
    let rows = [
        ["taken".into(), snapshot.taken_at.clone()],
        ["last writes".into(), writes_text(snapshot)],
        ["connect to".into(), connect.collect::<Vec<_>>().join(", ")],
    ];
    let name = format!("{}@{}", snapshot.group, snapshot.name);
    table(["snapshot", &name], &rows)
}

fn writes_text(snapshot: &GroupSnapshotDocument) -> String {
    let writes = snapshot.members.iter();
    let writes = writes.map(|it| format!("{} of {}", it.cut_seq, it.export));
    writes.collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_member_has_one_fork() {
        let forks = |members: &[&str]| {
            let members: Vec<String> = members.iter().map(|it| (*it).to_owned()).collect();
            forks_of(&members)
        };
        let both = forks(&["log=log2", "data=data2"]).expect("one of each");
        let both: Vec<(&str, &str)> = both.iter().map(|(a, b)| (a.as_str(), b.as_str())).collect();
        assert_eq!(both, [("data", "data2"), ("log", "log2")]);
        for bad in [&["log"][..], &["log=x", "log=y"], &["log=x", "log=x"]] {
            assert!(forks(bad).is_err(), "{bad:?}");
        }
    }
}
