//! `blixard volume`: disks that exist independently of a VM.

use std::io::IsTerminal as _;

use blixard_api::model::Name;
use blixard_api::resources::{Done, Snapshot};
use blixard_api::storage::{Backing, Class};
use blixard_api::volume::{SnapshotAction, VolumePatch};
use clap::{Args, Subcommand};
use hyper::Method;
use serde_json::json;

use crate::kind::VOLUME;
use crate::output::{self, Table};
use crate::wait::{self, Goal, Wait};
use crate::{Context, Ended, Failure, input, vm};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Create an empty volume or a copy-on-write fork
    #[command(after_help = "Example:\n  blixard volume create data --size 20G")]
    Create {
        name: Name,
        /// Size, such as 500M or 20G; a bare number is GiB
        #[arg(long, default_value = "1G", value_parser = input::size_gb)]
        size: f64,
        /// Fork VOLUME, VOLUME@SNAPSHOT or image:IMAGE
        #[arg(long, value_name = "SOURCE")]
        from: Option<String>,
        /// glidefs, durable, replicated, rbd or cephfs [default: the source's, or glidefs]
        #[arg(long)]
        class: Option<Backing>,
        /// The Ceph pool of an rbd volume
        #[arg(long)]
        pool: Option<Name>,
    },
    /// Move a volume to another storage class or pool, while its VM is stopped
    #[command(after_help = "Example:\n  blixard volume move data --class replicated")]
    Move {
        /// Volume name
        name: Name,
        /// glidefs, durable, replicated or rbd
        #[arg(long, required_unless_present = "pool")]
        class: Option<Backing>,
        /// The Ceph pool, for the class rbd
        #[arg(long)]
        pool: Option<Name>,
    },
    /// Mirror an rbd volume to another Ceph cluster
    #[command(after_help = "Example:\n  blixard volume mirror enable data")]
    Mirror(crate::storage::mirror::Arguments),
    /// List volumes, including the disks of VMs
    #[command(visible_alias = "ls", after_help = "Example:\n  blixard volume list")]
    List,
    /// Add a volume to a VM as its last disk
    #[command(after_help = "Example:\n  blixard volume attach data db --mount /var/lib/data")]
    Attach {
        #[command(flatten)]
        change: Change,
        vm: Name,
        /// Mount it there in the guest, and format it first if it is empty
        #[arg(long, value_name = "PATH", value_parser = input::mount_point)]
        mount: Option<String>,
    },
    /// Remove a volume from its VM, keeping its data
    #[command(after_help = "Example:\n  blixard volume detach data")]
    Detach(Change),
    /// Enlarge a volume, and its filesystem if a guest has that mounted
    #[command(
        visible_alias = "resize",
        after_help = "Example:\n  blixard volume grow data 50G"
    )]
    Grow {
        #[command(flatten)]
        change: Change,
        #[arg(value_parser = input::size_gb)]
        size: f64,
    },
    /// Create, list and delete a volume's snapshots
    #[command(
        subcommand,
        after_help = "Example:\n  blixard volume snapshot create data v1"
    )]
    Snapshot(SnapshotCommand),
    /// Roll a volume back while its VM is stopped; its current content becomes another snapshot
    #[command(after_help = "Example:\n  blixard volume restore data v1")]
    Restore { name: Name, snapshot: String },
    /// Move a detached volume and its snapshots to the trash
    #[command(
        visible_alias = "rm",
        after_help = "Example:\n  blixard volume delete data"
    )]
    Delete(Delete),
}

#[derive(Debug, Subcommand)]
pub(crate) enum SnapshotCommand {
    /// Snapshot a volume; its VM can keep running
    #[command(after_help = "Example:\n  blixard volume snapshot create data v1")]
    Create { name: Name, snapshot: String },
    /// List a volume's snapshots, oldest first
    #[command(
        visible_alias = "ls",
        after_help = "Example:\n  blixard volume snapshot list data"
    )]
    List { name: Name },
    /// Delete a snapshot
    #[command(
        visible_alias = "rm",
        after_help = "Example:\n  blixard volume snapshot delete data v1"
    )]
    Delete { name: Name, snapshot: String },
}

#[derive(Debug, Args)]
pub(crate) struct Change {
    name: Name,
    /// Reboot a running or suspended VM, instead of changing it while it runs
    #[arg(long)]
    restart: bool,
    #[command(flatten)]
    wait: Wait,
}

#[derive(Debug, Args)]
pub(crate) struct Delete {
    name: Name,
    /// Delete it permanently, without the trash; backups stay
    #[arg(long)]
    purge: bool,
    /// Do not ask for confirmation on a terminal
    #[arg(short, long)]
    yes: bool,
}

impl Command {
    pub(crate) async fn run(self, context: &Context) -> Ended {
        let mut request = VolumePatch::default();
        let (change, outcome) = match self {
            Self::Create {
                name,
                size,
                from,
                class,
                pool,
            } => {
                let spec = json!({"name": name, "size_gb": size, "from": from, "class": class.map(|it| it.to_string()), "pool": pool});
                return wait::with_progress(
                    "creating the volume",
                    VOLUME.create(context, &name, spec),
                )
                .await;
            }
            Self::Move { name, class, pool } => return move_to(context, &name, class, pool).await,
            Self::Mirror(arguments) => return arguments.run(context).await,
            Self::List => return VOLUME.list(context).await,
            Self::Delete(arguments) => return arguments.run(context).await,
            Self::Restore { name, snapshot } => {
                return snapshots(context, &name, SnapshotAction::Restore(snapshot)).await;
            }
            Self::Snapshot(SnapshotCommand::Create { name, snapshot }) => {
                return snapshots(context, &name, SnapshotAction::Create(snapshot)).await;
            }
            Self::Snapshot(SnapshotCommand::Delete { name, snapshot }) => {
                return snapshots(context, &name, SnapshotAction::Delete(snapshot)).await;
            }
            Self::Snapshot(SnapshotCommand::List { name }) => {
                return snapshots(context, &name, SnapshotAction::List).await;
            }
            Self::Attach { change, vm, mount } => {
                (request.attach_to, request.mount) = (Some(vm), mount);
                (change, "attached")
            }
            Self::Detach(change) => {
                request.detach = true;
                (change, "detached")
            }
            Self::Grow { change, size } => {
                request.size_gb = Some(size);
                (change, "resized")
            }
        };
        request.restart = change.restart;
        update(context, &change.name, request, change.wait).await?;
        VOLUME.report(context, &change.name, outcome).await
    }
}

impl Delete {
    pub(crate) async fn run(self, context: &Context) -> Ended {
        let located = VOLUME.locate_for_change(context, &self.name).await?;
        if self.purge || crate::recovery::trash_s(context).await == 0 {
            context
                .check_purge(&self.name, located.node.namespace.as_ref())
                .await?;
        }
        let context = &located;
        let asks = !self.yes && std::io::stdin().is_terminal() && std::io::stderr().is_terminal();
        if asks {
            let fate = crate::recovery::fate(context, self.purge, self.name.as_str()).await;
            if !output::confirm(&format!("Delete volume `{}` and {fate}?", self.name)) {
                return Err(Failure::refused("cancelled; nothing was deleted"));
            }
        }
        VOLUME.announce_deletion(context, &self.name);
        let path = format!("{}/{}?purge={}", VOLUME.path(), self.name, self.purge);
        context
            .change::<Done>(Method::DELETE, &path, json!({}))
            .await?;
        VOLUME.report(context, &self.name, "deleted").await
    }
}

/// Also waits for the reboot that the update may cause.
async fn update(context: &Context, name: &Name, request: VolumePatch, wait: Wait) -> Ended {
    let context = &VOLUME.locate_for_change(context, name).await?;
    let attached_to = VOLUME
        .find(context, name)
        .await?
        .and_then(|it| it["vm"].as_str()?.parse().ok());
    let before = match request
        .attach_to
        .clone()
        .or(attached_to)
        .filter(|_| request.restart)
    {
        Some(vm) => Some(Box::new(vm::resume_for_reboot(context, &vm, wait).await?)),
        None => None,
    };
    context
        .change::<Done>(
            Method::PATCH,
            &format!("{}/{name}", VOLUME.path()),
            json!(request),
        )
        .await?;
    let Some(before) = before.filter(|_| !wait.no_wait) else {
        return Ok(());
    };
    let now = vm::look(context, &before.name).await?;
    let has_changed = (now.wanted, now.generation) != (before.wanted, before.generation);
    // Another request may have started or moved the VM since it was read, so the reboot begins from a newer generation.
    let is_shutting_down =
        now.wanted == blixard_api::resources::Wanted::Stopped && now.node.is_some();
    if has_changed && (is_shutting_down || before.node.is_some()) {
        let old = if is_shutting_down { &now } else { &*before };
        wait::until(context, &old.name, Goal::Restarted(old.generation), wait).await?;
    }
    Ok(())
}

async fn snapshots(context: &Context, name: &Name, action: SnapshotAction) -> Ended {
    let all: Vec<Snapshot> = context
        .node
        .ask(
            if matches!(action, SnapshotAction::List) {
                Method::GET
            } else {
                Method::POST
            },
            &format!("{}/{name}/snapshots", VOLUME.path()),
            Some(&json!(action)),
        )
        .await?;
    match action {
        _ if context.json => output::json(&all),
        SnapshotAction::Create(snapshot) => output::line(&format!("{name}@{snapshot}: created")),
        SnapshotAction::Delete(snapshot) => output::line(&format!("{name}@{snapshot}: deleted")),
        SnapshotAction::Restore(snapshot) => output::line(&format!(
            "{name}@{snapshot}: restored; `blixard volume snapshot list {name}` shows the snapshot of the previous content"
        )),
        SnapshotAction::List => {
            let mut table = Table::new(&["SNAPSHOT", "TAKEN AT"]);
            all.into_iter()
                .for_each(|it| table.row([it.name, it.taken_at]));
            table.print();
        }
    }
    Ok(())
}

async fn move_to(
    context: &Context,
    name: &Name,
    class: Option<Backing>,
    pool: Option<Name>,
) -> Ended {
    let class = class.unwrap_or(Backing {
        class: Class::Rbd,
        pool: None,
    });
    let (path, target) = (
        format!("{}/{name}/move", VOLUME.path()),
        json!({"class": class.class, "pool": pool.or(class.pool)}),
    );
    wait::with_progress(
        "copying the volume",
        context.change::<Done>(Method::POST, &path, target),
    )
    .await?;
    VOLUME.report(context, name, "moved").await
}
