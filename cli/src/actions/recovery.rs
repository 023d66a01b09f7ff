//! `blixard trash`, `blixard salvage`, and the parts of `blixard backup` that list and restore.

use std::io::IsTerminal as _;

use blixard_api::failover::ClusterSettings;
use blixard_api::model::Name;
use blixard_api::recovery::{PointRestored, PolicyStatus, RecoveryPoint, Source};
use blixard_api::resources::{Done, Wanted};
use clap::{Args, Subcommand};
use hyper::Method;
use serde_json::json;

use crate::output::{self, Table};
use crate::wait::{self, Goal, Step, Wait};
use crate::{Context, Ended, Failure};

const PATH: &str = "/v1/recovery-points";

#[derive(Debug, Subcommand)]
pub(crate) enum Trash {
    /// List deleted VMs and volumes, oldest first
    #[command(visible_alias = "ls", after_help = "Example:\n  blixard trash list")]
    List,
    /// Bring a deleted VM or volume back
    #[command(
        visible_alias = "undelete",
        after_help = "Example:\n  blixard trash restore web"
    )]
    Restore(Restore),
    /// Delete items of the trash permanently
    #[command(after_help = "Example:\n  blixard trash purge web")]
    Purge {
        #[command(flatten)]
        items: Items,
        /// Delete their backups too; needs the role admin
        #[arg(long)]
        backups: bool,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum Salvage {
    /// List the failovers that may have left writes behind
    #[command(visible_alias = "ls", after_help = "Example:\n  blixard salvage list")]
    List,
    /// Create volumes with a VM's disks as its old node last had them
    #[command(after_help = "Example:\n  blixard salvage restore db --as db-salvage --boot")]
    Restore {
        #[command(flatten)]
        point: Point,
        /// Create a VM with these disks, and start it
        #[arg(long)]
        boot: bool,
    },
    /// Discard those writes permanently
    #[command(after_help = "Example:\n  blixard salvage dismiss db")]
    Dismiss(Items),
}

#[derive(Debug, Args)]
#[group(skip)]
pub(crate) struct Restore {
    #[command(flatten)]
    point: Point,
    /// Restore a VM's disks as volumes, without the VM
    #[arg(long)]
    disks_only: bool,
}

#[derive(Debug, Default, Args)]
pub(crate) struct FromCopy {
    /// Read the data from this policy's second store; without a matching backup, restore the volume NAME from there
    #[arg(long = "from-copy", value_name = "POLICY")]
    policy: Option<Name>,
    /// With --from-copy: restore this snapshot of the volume NAME
    #[arg(long, requires = "policy", conflicts_with = "id")]
    snapshot: Option<String>,
    /// With --from-copy: restore this export, if several volumes had the name NAME
    #[arg(long, requires = "policy", conflicts_with = "id")]
    export: Option<String>,
}

#[derive(Debug, Args)]
pub(crate) struct Point {
    /// The VM or volume
    name: Name,
    /// The one with this ID [default: the newest]
    #[arg(long)]
    id: Option<u64>,
    /// The newest up to the end of this day or minute, in UTC, such as 2026-12-31 or '2026-12-31 03:00'
    #[arg(long, value_name = "TIME", conflicts_with = "id", value_parser = time)]
    at: Option<String>,
    /// Restore under another name [default: the same, or NAME-salvage for salvage]
    #[arg(long = "as", value_name = "NAME")]
    new_name: Option<Name>,
    #[command(flatten)]
    wait: Wait,
}

#[derive(Debug, Args)]
pub(crate) struct Items {
    /// Every item of this VM or volume
    #[arg(required_unless_present_any = ["all", "id"])]
    name: Option<Name>,
    /// Only the item with this ID
    #[arg(long)]
    id: Option<u64>,
    /// Every item
    #[arg(long, conflicts_with_all = ["name", "id"])]
    all: bool,
    /// Do not ask for confirmation on a terminal
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    wait: Wait,
}

impl Trash {
    pub(crate) async fn run(self, context: &Context) -> Ended {
        match self {
            Self::List => list(context, Source::Trash, None).await,
            Self::Restore(arguments) => arguments.run(context, Source::Trash).await,
            Self::Purge { items, backups } => items.purge(context, Source::Trash, backups).await,
        }
    }
}

impl Salvage {
    pub(crate) async fn run(self, context: &Context) -> Ended {
        match self {
            Self::List => list(context, Source::Salvage, None).await,
            Self::Restore { mut point, boot } => {
                point.new_name = point
                    .new_name
                    .or(format!("{}-salvage", point.name).parse().ok());
                Restore {
                    point,
                    disks_only: !boot,
                }
                .run(context, Source::Salvage)
                .await
            }
            Self::Dismiss(items) => items.purge(context, Source::Salvage, false).await,
        }
    }
}

impl Restore {
    async fn run(self, context: &Context, source: Source) -> Ended {
        self.run_with(context, source, FromCopy::default()).await
    }

    pub(crate) async fn run_with(self, context: &Context, source: Source, copy: FromCopy) -> Ended {
        let Point {
            name,
            id,
            at,
            new_name,
            wait,
        } = self.point;
        let mut points = match copy.policy {
            Some(_) => named(context, source, Some(&name)).await?,
            None => get(context, source, Some(&name)).await?,
        };
        // Times in this form sort as text, and a shorter one includes its whole day or minute.
        let is_in_time = |it: &RecoveryPoint| {
            at.as_ref()
                .is_none_or(|at| output::time(it.at_ms)[..at.len()] <= **at)
        };
        points.retain(|it| id.is_none_or(|id| id == it.id) && is_in_time(it));
        if copy.policy.is_some()
            && id.is_none()
            && (points.is_empty() || copy.snapshot.is_some() || copy.export.is_some())
        {
            return copy
                .restore_volume(context, &name, new_name.as_ref(), at)
                .await;
        }
        if let Some(policy) = copy.policy.as_ref().filter(|_| id.is_none()) {
            keep_copied(context, policy, &mut points).await;
        }
        // Salvage that is not saved yet is still the newest, and an older one must not silently take its place.
        let is_left =
            |it: &&RecoveryPoint| it.is_restorable || source == Source::Salvage && !it.is_purging;
        let point = points
            .iter()
            .rfind(is_left)
            .or(points.last())
            .ok_or_else(|| not_found(source, name.as_str()))?;
        let path = format!("{PATH}/{}/restore", point.id);
        let mut request = json!({"name": new_name, "disks_only": self.disks_only});
        let restored: PointRestored = if let Some(policy) = copy.policy {
            request["from_copy"] = json!(policy);
            download(context, &path, &request).await?
        } else {
            wait::with_progress("restoring", context.change(Method::POST, &path, request)).await?
        };
        restored
            .notes
            .iter()
            .for_each(|it| output::notice(&format!("Note: {it}.")));
        if let Some(vm) = restored.vm.as_ref().filter(|_| !wait.no_wait) {
            wait::until(
                &context.within(point.namespace.clone()),
                vm,
                Goal::State(Wanted::Running),
                wait,
            )
            .await?;
        }
        let what = match &restored.vm {
            Some(vm) => format!("VM {vm}"),
            None => format!(
                "volume {}",
                Vec::from_iter(restored.volumes.iter().map(Name::as_str)).join(", ")
            ),
        };
        context.print(
            &restored,
            &format!("{what}: restored as of {} UTC", output::time(point.at_ms)),
        )
    }
}

impl FromCopy {
    async fn restore_volume(
        self,
        context: &Context,
        volume: &Name,
        new_name: Option<&Name>,
        at: Option<String>,
    ) -> Ended {
        let name = new_name.unwrap_or(volume);
        let request = json!({"from_copy": self.policy, "volume": volume, "export": self.export, "snapshot": self.snapshot, "at": at, "name": name});
        let restored = download(context, "/v1/volume-restores", &request).await?;
        context.print(
            &restored,
            &format!("volume {name}: restored from the second store"),
        )
    }
}

/// Drops the backups from after the policy's last complete copy, unless there are no others.
async fn keep_copied(context: &Context, policy: &Name, points: &mut Vec<RecoveryPoint>) {
    // A policy with a copy belongs to no namespace. Ignore errors: the restore reports a missing policy.
    let mut context = context.clone();
    context.node.namespace = None;
    let status = crate::kind::BACKUP
        .get::<PolicyStatus>(&context, policy)
        .await;
    let copied_ms = status.ok().and_then(|it| it.copied_ms).unwrap_or(0);
    if points.iter().any(|it| it.at_ms <= copied_ms) {
        points.retain(|it| it.at_ms <= copied_ms);
    }
}

/// A download takes as long as its disks are large, so this has no time limit.
async fn download(
    context: &Context,
    path: &str,
    request: &serde_json::Value,
) -> Result<PointRestored, Failure> {
    let restored = context
        .node
        .ask_patiently(Method::POST, path, Some(request));
    Ok(wait::with_progress("restoring from the second store", restored).await?)
}

impl Items {
    async fn purge(self, context: &Context, source: Source, backups: bool) -> Ended {
        let mut points = get(context, source, self.name.as_ref()).await?;
        points.retain(|it| self.id.is_none_or(|id| id == it.id));
        if points.is_empty() && !self.all {
            let wanted = self
                .name
                .map_or_else(|| self.id.unwrap_or(0).to_string(), String::from);
            return Err(not_found(source, &wanted));
        }
        if let Some((name, point)) = self.name.as_ref().zip(points.first()) {
            context.check_purge(name, point.namespace.as_ref()).await?;
        }
        let asks = !self.yes && std::io::stdin().is_terminal() && std::io::stderr().is_terminal();
        let also = if backups { " and their backups" } else { "" };
        if asks
            && !points.is_empty()
            && !output::confirm(&format!("Permanently delete {} items{also}?", points.len()))
        {
            return Err(Failure::refused("cancelled; nothing was deleted"));
        }
        for point in &points {
            match context
                .change::<Done>(
                    Method::DELETE,
                    &format!("{PATH}/{}?backups={backups}", point.id),
                    json!({}),
                )
                .await
            {
                Err(error) if !error.is_absent() => return Err(error.into()),
                _ => {}
            }
        }
        let check = async || {
            let mut left = get(context, source, None).await?;
            left.retain(|it| points.iter().any(|point| point.id == it.id));
            Ok(
                match left
                    .iter()
                    .filter(|it| it.is_purging && !self.wait.no_wait)
                    .count()
                {
                    0 => (Step::Done, left),
                    count => (Step::Waiting(format!("{count} items left")), left),
                },
            )
        };
        let left = wait::repeat(
            &"purge".parse().expect("a valid name"),
            self.wait.timeout,
            check,
        )
        .await?;
        for it in left.iter().filter(|it| !it.is_purging) {
            output::notice(&format!(
                "The backups of `{}` stay until their retention ends. An admin can add --backups.",
                it.name
            ));
        }
        let ids = Vec::from_iter(points.iter().map(|it| it.id));
        context.print(
            &json!({"purged": ids}),
            &format!("purged {} from the trash", ids.len()),
        )
    }
}

pub(crate) async fn list(context: &Context, source: Source, name: Option<&Name>) -> Ended {
    let points = get(context, source, name).await?;
    let detail = if source == Source::Backup {
        "POLICY"
    } else {
        "EXPIRES IN"
    };
    let mut table = Table::new(&["NAME", "KIND", "TIME (UTC)", "ID", "DISKS", detail, "NOTE"]);
    for it in &points {
        let kind = match (it.is_vm, it.has_memory) {
            (true, true) => "VM with memory",
            (true, false) => "VM",
            (false, _) => "volume",
        };
        let detail = it
            .policy
            .as_ref()
            .map(ToString::to_string)
            .or(it.expires_in_s.map(output::duration));
        table.row([
            it.name.to_string(),
            kind.to_owned(),
            output::time(it.at_ms),
            it.id.to_string(),
            Vec::from_iter(it.disks.iter().map(Name::as_str)).join(","),
            detail.unwrap_or("-".to_owned()),
            it.note.clone(),
        ]);
    }
    table.add_namespaces(
        context.node.namespace.as_ref(),
        points
            .iter()
            .map(|it| it.namespace.as_ref().map(Name::as_str)),
    );
    context.print_table(&points, &table)
}

/// How long the trash keeps deleted disks. With 0, every delete is permanent.
pub(crate) async fn trash_s(context: &Context) -> u32 {
    let settings = context.ask::<ClusterSettings>(Method::GET, "/v1/settings", None);
    settings.await.map_or(0, |it| it.trash_s)
}

/// What a delete does to these disks, for a confirmation.
pub(crate) async fn fate(context: &Context, purge: bool, disks: &str) -> String {
    match trash_s(context).await {
        seconds @ 1.. if !purge => format!(
            "keep these disks in the trash for {}: {disks}",
            output::duration(seconds.into())
        ),
        _ => format!("permanently delete these disks with their snapshots: {disks}"),
    }
}

/// Oldest first.
async fn named(
    context: &Context,
    source: Source,
    name: Option<&Name>,
) -> Result<Vec<RecoveryPoint>, Failure> {
    let search = name.map_or_else(String::new, |it| format!("?search={}", it.local()));
    let mut all: Vec<RecoveryPoint> = context
        .ask(Method::GET, &format!("{PATH}{search}"), None)
        .await?;
    all.retain(|it| it.source == source);
    if let Some(name) = name {
        context.narrow(&mut all, name, |it| {
            (it.name.as_str(), it.namespace.as_ref().map(Name::as_str))
        })?;
    }
    Ok(all)
}

/// Like [`named`], and refuses the name of a disk that is saved with its VM.
async fn get(
    context: &Context,
    source: Source,
    name: Option<&Name>,
) -> Result<Vec<RecoveryPoint>, Failure> {
    let all = named(context, source, name).await?;
    if let Some(name) = name.filter(|_| all.is_empty()) {
        let others: Vec<RecoveryPoint> = context.ask(Method::GET, PATH, None).await?;
        if let Some(it) = others
            .iter()
            .rfind(|it| it.source == source && it.disks.contains(name))
        {
            return Err(Failure::refused(format!(
                "disk `{name}` is saved with VM `{}`; name that VM, and restore it with --disks-only to get volumes",
                it.name
            )));
        }
    }
    Ok(all)
}

fn not_found(source: Source, name: &str) -> Failure {
    let command = match source {
        Source::Trash => "trash list",
        Source::Salvage => "salvage list",
        _ => "backup show",
    };
    Failure::refused(format!(
        "found nothing for `{name}` that matches; see `blixard {command}`"
    ))
}

/// Returns a prefix of `YYYY-MM-DD HH:MM:SS`.
fn time(text: &str) -> Result<String, &'static str> {
    let time = text
        .trim()
        .trim_end_matches("UTC")
        .trim_end_matches(['Z', 'z', ' '])
        .replace(['T', 't'], " ");
    let fits = |(it, form): (char, char)| {
        if form == '0' {
            it.is_ascii_digit()
        } else {
            it == form
        }
    };
    let is_valid = [10, 16, 19].contains(&time.len())
        && time.chars().zip("0000-00-00 00:00:00".chars()).all(fits);
    is_valid
        .then_some(time)
        .ok_or("write a time in UTC, as 2026-12-31, '2026-12-31 03:00' or 2026-12-31T03:00:00Z")
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_time_is_accepted_as_lists_and_other_tools_print_it() {
        for text in [
            "2026-12-31 03:00:00",
            "2026-12-31T03:00:00Z",
            "2026-12-31 03:00:00 UTC",
        ] {
            assert_eq!(super::time(text).unwrap(), "2026-12-31 03:00:00");
        }
        for text in ["yesterday", "2026-12-31T03:00:00+02:00", "31.12.2026"] {
            assert!(super::time(text).is_err(), "{text}");
        }
    }
}
