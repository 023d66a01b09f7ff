//! Arguments and help text of the second-level commands, such as `glidefs export list`.

use std::path::PathBuf;

use clap::Subcommand;

use super::{ConfigArgument, Named, NewSlot, Of, OfGroup, Remote, export};

#[derive(Debug, Subcommand)]
pub(super) enum ExportCommand {
    /// List the exports that are open or cached on this server
    List {
        #[command(flatten)]
        remote: Remote,
        /// Include exports that exist only in the object store
        #[arg(long)]
        all: bool,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Show an export's role, owner, epoch and unpublished data
    Get(Named),
    /// Publish all writes so far and wait until they are in the object store
    Drain(Named),
    /// Drain an export and release it for other nodes, keeping its data in the cache
    #[command(after_help = "Example:\n  glidefs export detach vm-alice")]
    Detach(Named),
    /// Show or set what a flush of an export guarantees
    #[command(after_help = "Example:\n  glidefs export durability vm-alice ceph")]
    Durability {
        #[command(flatten)]
        named: Named,
        /// The new durability, which applies to the export's whole group
        mode: Option<crate::control::DurabilityLevel>,
    },
    /// Show how much of each volume is in this node's cache, or keep one cached whole
    #[command(
        after_help = "Examples:\n  glidefs export cached vm-alice\n  glidefs export cached db --whole"
    )]
    Cached(super::cached::Arguments),
    /// Drain an export and release it from this server; its data is kept unless you pass --purge
    #[command(after_help = "Example:
  glidefs export delete vm-alice")]
    Delete {
        #[command(flatten)]
        named: Named,
        /// Permanently discard writes that cannot be published
        #[arg(long)]
        accept_loss: bool,
        /// Permanently delete the volume and its snapshots from the object store; forks are unaffected
        #[arg(long)]
        purge: bool,
        /// Return immediately; check progress with `glidefs gc show`
        #[arg(long, requires = "purge")]
        no_wait: bool,
        /// Idempotency key: a retry with the same value does not repeat the operation
        #[arg(long, requires = "purge")]
        request_id: Option<String>,
        /// Purge only if the volume has this ID (`volume` in `export get --json`), in case the name was reused
        #[arg(long, requires = "purge", value_name = "ID")]
        volume: Option<String>,
    },
    /// Show the tree of an export's forks
    Forks {
        #[command(flatten)]
        of: Of,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Accept the loss of unpublished writes and make a damaged export writable
    ///
    /// For a group member, this rolls all members back to the last published state. With `store` or `ceph` durability, the flushed
    /// writes are recovered from the journal.
    #[command(after_help = "Example:
  glidefs export accept-loss vm-alice --kept-seq 1041")]
    AcceptLoss {
        #[command(flatten)]
        named: Named,
        /// Sequence number of the last surviving write, from `export get`; later writes are lost
        #[arg(long, value_name = "SEQ")]
        kept_seq: u64,
        /// Continue if the export's journal cannot be read, and lose the writes that only it had
        #[arg(long)]
        without_journal: bool,
    },
    /// Prepare this server as the target of a live migration
    ///
    /// Opens an export that another node owns. Clients can connect and read; their writes block until `export
    /// promote`.
    #[command(after_help = "Example:
  glidefs export prepare vm-alice --api http://node-b:8080")]
    Prepare {
        #[command(flatten)]
        named: Named,
        /// Maximum bytes to prefetch, hot pages first and then the newest data; 0 disables prefetching. By default, only
        /// the hot pages are prefetched, or 256 MiB of the newest data if there are none
        #[arg(long, value_name = "BYTES")]
        warm_bytes: Option<u64>,
    },
    /// Take ownership of an export and make it writable
    #[command(after_help = "Examples:
  glidefs export promote vm-alice
  glidefs export promote vm-alice --force --expected-epoch 7")]
    Promote {
        #[command(flatten)]
        named: Named,
        /// Take over even if the owner has not released the export; the volume loses that owner's unpublished
        /// writes, except those in its journal
        #[arg(long, requires = "expected_epoch")]
        force: bool,
        /// Fail unless the volume is at this epoch, as shown by `export get`
        #[arg(long, value_name = "EPOCH")]
        expected_epoch: Option<u64>,
        /// Placement generation, for orchestrators: a newer one takes over the export, an older one is rejected
        #[arg(long, value_name = "NUMBER", conflicts_with = "force")]
        generation: Option<u64>,
        /// Rollback protection: fail if the stored epoch is lower than this
        #[arg(long, value_name = "EPOCH")]
        min_epoch: Option<u64>,
        /// Rollback protection: fail if the published sequence number is lower than this
        #[arg(long, value_name = "SEQ")]
        min_seq: Option<u64>,
        /// Continue if the export's journal cannot be read, and lose the writes that only it had. Stop the old owner
        /// first, or its later flushes are lost too
        #[arg(long)]
        without_journal: bool,
    },
    /// Grow an export; `glidefs attach` and ublk devices follow, and other clients must reconnect
    #[command(after_help = "Example:
  glidefs export grow vm-alice 40")]
    Grow {
        #[command(flatten)]
        named: Named,
        /// New size in GiB (2^30 bytes)
        #[arg(value_name = "SIZE_GB", value_parser = export::gib)]
        size_gb: f64,
    },
    /// Set an export's IOPS and bandwidth limits
    ///
    /// Replaces all previous limits. The limits are shared by the export's clients and follow the volume to other
    /// nodes.
    #[command(after_help = "Examples:
  glidefs export limit vm-alice --iops-max 5000
  glidefs export limit vm-alice --none")]
    Limit {
        #[command(flatten)]
        named: Named,
        /// Maximum requests per second, excluding flushes
        #[arg(long, value_name = "COUNT", required_unless_present_any = ["bytes_per_s_max", "none"])]
        iops_max: Option<u64>,
        /// Maximum bytes per second, reads and writes combined
        #[arg(long, value_name = "BYTES")]
        bytes_per_s_max: Option<u64>,
        /// Burst allowance, in milliseconds at the full rate; defaults to 100
        #[arg(long, value_name = "MS")]
        burst_ms: Option<u64>,
        /// Remove the export's limits; limits in the server configuration still apply
        #[arg(long, conflicts_with_all = ["iops_max", "bytes_per_s_max"])]
        none: bool,
    },
    /// Create an export
    #[command(after_help = "Example:
  glidefs export create vm-alice 20")]
    Create {
        #[command(flatten)]
        named: Named,
        /// Size in GiB (2^30 bytes)
        #[arg(value_name = "SIZE_GB", value_parser = export::gib)]
        size_gb: f64,
    },
}

#[derive(Debug, Subcommand)]
pub(super) enum SnapshotCommand {
    /// List the snapshots of an export, oldest first
    List {
        #[command(flatten)]
        of: Of,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Create a snapshot and wait until it is published; clients can keep writing
    Take {
        #[command(flatten)]
        of: Of,
        /// Snapshot name; defaults to a timestamp
        name: Option<String>,
        /// Idempotency key: a retry with the same value does not repeat the operation
        #[arg(long, value_name = "ID")]
        request_id: Option<String>,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Show one snapshot
    Get {
        #[command(flatten)]
        of: Of,
        /// Snapshot name
        name: String,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Roll an export back to a snapshot
    ///
    /// Disconnect all clients first. The current state is saved as a new snapshot.
    Restore {
        #[command(flatten)]
        of: Of,
        /// The snapshot to restore
        name: String,
        /// Name for the snapshot of the current state; defaults to `before-` plus a timestamp
        #[arg(long, value_name = "NAME")]
        before: Option<String>,
        /// Idempotency key: a retry with the same value does not repeat the operation
        #[arg(long, value_name = "ID")]
        request_id: Option<String>,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Delete snapshots by count or age
    ///
    /// With both --keep and --older-than-s, a snapshot is deleted only if neither option keeps it.
    #[command(after_help = "Example:
  glidefs snapshot prune vm-alice --keep 7")]
    #[command(group(clap::ArgGroup::new("which").required(true).multiple(true)))]
    Prune {
        #[command(flatten)]
        of: Of,
        /// Keep this many of the newest snapshots
        #[arg(long, value_name = "COUNT", group = "which")]
        keep: Option<usize>,
        /// Delete only snapshots older than this
        #[arg(long, value_name = "SECONDS", group = "which")]
        older_than_s: Option<u64>,
        /// Include snapshots with custom names; by default only those named by timestamp are pruned
        #[arg(long)]
        named: bool,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Delete a snapshot
    Delete {
        #[command(flatten)]
        of: Of,
        /// Snapshot name
        name: String,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
}

#[derive(Debug, Subcommand)]
pub(super) enum GroupCommand {
    /// Change which exports are grouped with an export, while they are in use
    ///
    /// I/O waits until the store has the change. Former members that are not listed become independent.
    Set {
        /// The export, followed by the other members. On its own, it leaves its group
        #[arg(required = true, num_args = 1..=16)]
        members: Vec<String>,
        /// Name of the group [default: its current name, or that of the first export]
        #[arg(long)]
        name: Option<String>,
        #[command(flatten)]
        remote: Remote,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Create a group of 2 to 16 exports
    ///
    /// Disconnect all clients first. The server drains and releases each export.
    Make {
        #[command(flatten)]
        group: OfGroup,
        /// Exports to include
        #[arg(required = true, num_args = 2..=16)]
        members: Vec<String>,
        /// Return immediately; check progress with `glidefs gc show`
        #[arg(long)]
        no_wait: bool,
        /// Idempotency key: a retry with the same value does not repeat the operation
        #[arg(long, value_name = "ID")]
        request_id: Option<String>,
    },
    /// Show a group and its members
    Show {
        #[command(flatten)]
        group: OfGroup,
    },
    /// List the groups in the store
    List {
        #[command(flatten)]
        remote: Remote,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Snapshot all members at the same point in time; clients can keep writing
    Snapshot {
        #[command(flatten)]
        group: OfGroup,
        /// Snapshot name; defaults to a timestamp
        #[arg(conflicts_with = "list")]
        name: Option<String>,
        /// Only list the snapshots common to all members, oldest first
        #[arg(long, conflicts_with = "request_id")]
        list: bool,
        /// Idempotency key: a retry with the same value does not repeat the operation
        #[arg(long, value_name = "ID")]
        request_id: Option<String>,
    },
    /// Roll all members back to a snapshot
    ///
    /// Disconnect all clients first. The current state is saved as a new snapshot.
    Restore {
        #[command(flatten)]
        group: OfGroup,
        /// The snapshot to restore
        name: String,
        /// Name for the snapshot of the current state; defaults to `before-` plus a timestamp
        #[arg(long, value_name = "NAME")]
        before: Option<String>,
        /// Return immediately; check progress with `glidefs gc show`
        #[arg(long)]
        no_wait: bool,
        /// Idempotency key: a retry with the same value does not repeat the operation
        #[arg(long, value_name = "ID")]
        request_id: Option<String>,
    },
    /// Create a copy-on-write clone of a group or a group snapshot (GROUP@SNAPSHOT)
    #[command(after_help = "Example:
  glidefs group fork db test db-log=test-log db-data=test-data")]
    Fork {
        #[command(flatten)]
        group: OfGroup,
        /// Name of the new group
        name: String,
        /// Name of the fork for each member
        #[arg(required = true, num_args = 2..=16, value_name = "MEMBER=FORK")]
        members: Vec<String>,
        /// Idempotency key: a retry with the same value does not repeat the operation
        #[arg(long, value_name = "ID")]
        request_id: Option<String>,
    },
    /// Dissolve a group and keep its members as independent exports
    ///
    /// Disconnect all clients first.
    End {
        #[command(flatten)]
        group: OfGroup,
        /// Return immediately; check progress with `glidefs gc show`
        #[arg(long)]
        no_wait: bool,
        /// Idempotency key: a retry with the same value does not repeat the operation
        #[arg(long, value_name = "ID")]
        request_id: Option<String>,
    },
}

#[derive(Debug, Subcommand)]
pub(super) enum GcCommand {
    /// Compact the map and mostly dead segments, and delete unreferenced objects
    Run {
        /// Export name; defaults to this server's writable exports and all detached volumes
        export: Option<String>,
        #[command(flatten)]
        remote: Remote,
        /// Report what would be deleted without changing anything
        #[arg(long)]
        dry_run: bool,
        /// Copy the data that a fork shares with its ancestors, making it independent of them
        #[arg(long, requires = "export", conflicts_with = "dry_run")]
        flatten: bool,
        /// Return immediately; check progress with `glidefs gc show`
        #[arg(long)]
        no_wait: bool,
        /// Idempotency key: a retry with the same value does not repeat the operation
        #[arg(long, value_name = "ID")]
        request_id: Option<String>,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Show how much stored data each snapshot and fork of a volume holds alone
    Usage {
        /// Export name
        export: String,
        #[command(flatten)]
        remote: Remote,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Show the progress and result of an operation
    Show {
        /// Operation ID, from `gc run` or `gc list`
        id: String,
        #[command(flatten)]
        remote: Remote,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// List the operations of this server, oldest first
    List {
        #[command(flatten)]
        remote: Remote,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
}

#[derive(Debug, Subcommand)]
pub(super) enum SalvageCommand {
    /// List volumes with acknowledged writes that this server can no longer publish
    List {
        #[command(flatten)]
        remote: Remote,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Show the byte ranges of a volume's unpublished writes
    Show {
        #[command(flatten)]
        remote: Remote,
        /// Volume ID, from `salvage list`
        id: String,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Save a volume's unpublished writes as a disk image
    ///
    /// The rest of the image is zeros. FILE.json lists the saved ranges.
    Export {
        #[command(flatten)]
        remote: Remote,
        /// Volume ID, from `salvage list`
        id: String,
        /// Output image; the file must not exist
        #[arg(long, value_name = "FILE")]
        to: PathBuf,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
}

#[derive(Debug, Subcommand)]
pub(super) enum KeyCommand {
    /// List the password slots and show which one the configured password unlocks
    List {
        #[command(flatten)]
        config: ConfigArgument,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Add another password, for example for escrow
    ///
    /// Existing passwords stay valid. `key rotate` does not remove the new slot.
    Add(NewSlot),
    /// Remove a password slot; running servers are unaffected
    Remove {
        /// Slot ID, or a prefix of it
        slot: String,
        #[command(flatten)]
        config: ConfigArgument,
        /// Allow removing the slot that the configured password unlocks
        #[arg(long)]
        in_use: bool,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Encrypt an export's future uploads with a new data key
    ///
    /// If the export is open, the configured server changes the key without interrupting clients. Otherwise no
    /// server is required.
    RenewData {
        /// Export name
        name: String,
        #[command(flatten)]
        config: ConfigArgument,
        /// Idempotency key: a retry with the same value does not repeat the operation
        #[arg(long, value_name = "ID")]
        request_id: Option<String>,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Accept an older keyring that was restored from a backup
    ///
    /// Passwords removed since the backup become valid again. Rotate them afterwards.
    AcceptOlder {
        /// Keyring ID, from the error that rejected it
        id: String,
        #[command(flatten)]
        config: ConfigArgument,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Change the encryption password
    ///
    /// Run this to add the new password, configure it on every node, then run it again with --finish.
    #[command(after_help = "Examples:
  glidefs key rotate --new-password-file new-password.txt
  glidefs key rotate --finish")]
    Rotate {
        #[command(flatten)]
        new: NewSlot,
        /// Remove the replaced slots, once every node and this configuration use the new password; slots from `key
        /// add` are kept
        #[arg(long, conflicts_with = "new_password_file")]
        finish: bool,
    },
}
