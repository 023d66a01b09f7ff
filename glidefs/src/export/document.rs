//! Builds the API's representation of an export.

use std::time::Duration;

use blockcache::{CacheVolume, LocalVolume};
use glidefs_volume::{BURST_MS_DEFAULT, Limits, Owner, RootView, VolumeState};
use world::{UnixTime, World};

use super::{Export, Role};
use crate::control::{
    DamageDocument, ExportDocument, GroupNameDocument, IoDocument, LimitsDocument,
};

/// Describes an open export.
pub(crate) fn of_export<W: World>(export: &Export<W>) -> ExportDocument {
    let (local, root) = (export.local_state(), export.root());
    let mut document = of_parts(export.name(), local.as_ref(), root.as_ref());
    role_name(export.role()).clone_into(&mut document.role);
    document.size_bytes = export.size_bytes();
    document.clients = export.clients.count();
    document.warm = export.warm.document();
    document.cached_bytes = export.local().map_or(0, CacheVolume::cached_bytes);
    document.limits = of_limits(export.limits());
    document.published = !export.is_pending_fork();
    document.io = export.meter().io.get();
    if let Some(volume) = export.frames().volume() {
        let totals = volume.totals();
        document.stored_bytes = totals.named_bytes + totals.dead_bytes;
        document.dead_bytes = totals.dead_bytes;
    }
    document
}

/// Describes a volume that is not open here.
pub(crate) fn of_parts(
    name: &str,
    local: Option<&LocalVolume>,
    root: Option<&RootView>,
) -> ExportDocument {
    let epoch = root.map(|r| r.epoch).max(local.map(|l| l.epoch));
    let published = root.map(|r| r.cut).max(local.map(|l| l.published));
    let last = local.map(|l| l.last).max(published);
    let volume = root.map(|r| r.volume).or(local.map(|l| l.id));
    ExportDocument {
        name: name.to_owned(),
        volume: volume.map_or_else(String::new, |id| id.to_string()),
        size_bytes: root
            .map(|r| r.size_bytes)
            .or(local.map(|l| l.size_bytes))
            .unwrap_or(0),
        role: match root.map(|r| r.state) {
            Some(VolumeState::Deleted) => "deleted",
            _ => "closed",
        }
        .to_owned(),
        epoch: epoch.unwrap_or_default().0,
        generation: root.map_or(0, |root| root.generation),
        owner: root.map_or_else(String::new, |r| owner_text(r.owner.as_ref())),
        parent: root.and_then(|r| r.parent.clone()).or_else(|| {
            let base = local.and_then(|local| local.base.as_ref());
            base.map(|base| base.name.clone())
        }),
        group: root
            .and_then(|r| r.group.as_ref())
            .map(|group| GroupNameDocument {
                id: group.id.to_string(),
                name: group.name.clone(),
            }),
        published: local.is_none_or(|local| local.base.is_none()),
        clients: 0,
        dirty_bytes: local.map_or(0, |l| l.dirty_bytes),
        dirty_age_ms: local.map_or(0, |l| millis(l.dirty_age)),
        cached_bytes: 0,
        published_seq: published.unwrap_or_default().0,
        published_at: root.map_or_else(String::new, |r| r.cut_time.to_string()),
        last_seq: last.unwrap_or_default().0,
        stored_bytes: 0,
        dead_bytes: 0,
        damage: local.and_then(damage_of),
        warm: None,
        limits: root.and_then(|root| of_limits(root.limits)),
        io: IoDocument::default(),
    }
}

/// Returns `None` if there are no limits.
fn of_limits(limits: Limits) -> Option<LimitsDocument> {
    let bound = |number: u64| (number > 0).then_some(number);
    (!limits.is_none()).then_some(LimitsDocument {
        iops_max: bound(limits.iops_max),
        bytes_per_s_max: bound(limits.bytes_per_s_max),
        burst_ms: Some(limits.burst_ms),
    })
}

/// Validates the limits in an API request.
pub(crate) fn to_limits(wanted: LimitsDocument) -> Result<Limits, &'static str> {
    let (iops_max, bytes_per_s_max) = (wanted.iops_max, wanted.bytes_per_s_max);
    if iops_max == Some(0) || bytes_per_s_max == Some(0) {
        return Err("a limit of 0 would block all I/O; omit it for no limit");
    }
    if iops_max.or(bytes_per_s_max).is_none() {
        return Ok(Limits::default());
    }
    let limits = Limits {
        iops_max: iops_max.unwrap_or(0),
        bytes_per_s_max: bytes_per_s_max.unwrap_or(0),
        burst_ms: wanted.burst_ms.unwrap_or(BURST_MS_DEFAULT),
    };
    limits.check().map(|()| limits)
}

pub(crate) fn owner_text(owner: Option<&Owner>) -> String {
    match owner {
        Some(owner) => format!("{} (cache {})", owner.host, owner.cache),
        None => "nobody".to_owned(),
    }
}

/// Describes the published cut: its seq, its time, and its age by this node's clock.
pub(crate) fn cut_text(root: &RootView, now: UnixTime) -> String {
    let age = Duration::from_millis(now.0.saturating_sub(root.cut_time.0));
    format!(
        "write {} ({}, {} s ago)",
        root.cut,
        root.cut_time,
        age.as_secs()
    )
}

pub(crate) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

fn damage_of(local: &LocalVolume) -> Option<DamageDocument> {
    local.damage.as_ref().map(|what| DamageDocument {
        what: what.clone(),
        kept_seq: local.kept.0,
    })
}

fn role_name(role: Role) -> &'static str {
    match role {
        Role::ReadWrite | Role::Leaving => "read-write",
        Role::ReadOnly => "read-only",
        Role::Prepared => "prepared",
        Role::Damaged => "damaged",
        Role::Fenced => "fenced",
        Role::Vanished => "vanished",
        Role::Closed => "closed",
    }
}
