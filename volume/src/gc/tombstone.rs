//! The root of a purged volume, which stays for ever to fence delayed requests. See `docs/format/root.md`.
//!
//! A tombstone first keeps the volume's last state, whose ledger tells which objects each fork needs. Once the objects are
//! gone, it is replaced by a *minimal* one. That is smaller than any other root, so a listing recognizes it without a GET.

use std::time::Duration;

use world::{UnixTime, World};

use crate::format::inline::Inline;
use crate::format::name::VolumeName;
use crate::format::root::{Content, DataKey, NamedVolume, Root, Snapshot, State};
use crate::{Bucket, Limits};

/// The snapshot that has a tombstone's last state. Users cannot choose names with this prefix.
const LAST_STATE: &str = "live-fork.purged";
/// How long a tombstone keeps the request ID of a fork that had replaced another tombstone, to refuse a retry of it.
const REQUEST_KEPT: Duration = Duration::from_secs(24 * 3600);
/// The extra bytes of an epoch below 2^28. The size and time of a volume take at least six more.
const EPOCH_BYTES_MAX: u64 = 3;

impl Root {
    /// The root that this tombstone replaced, without its snapshots. `None` if it had no objects, or an older release
    /// purged it.
    pub(crate) fn last_state(&self) -> Option<Self> {
        let last = self.snapshots.first();
        let last = last.filter(|_| self.state == State::Deleted)?;
        Some(Self {
            content: last.content.clone(),
            snapshots: Vec::new(),
            ..self.clone()
        })
    }

    /// The snapshots that can be read.
    pub(crate) fn readable_snapshots(&self) -> &[Snapshot] {
        match self.state {
            State::Deleted => &[],
            _ => &self.snapshots,
        }
    }

    /// The minimal form of a tombstone, if that is due. It has the same nonce, which a fork in progress has recorded in its pin.
    pub(crate) fn next_minimal(&self, now: UnixTime) -> Option<Self> {
        let age = Duration::from_millis(now.0.saturating_sub(self.content.cut_time_ms));
        let has_request = self.parent.iter().any(|it| it.request != self.volume);
        let minimal = self.minimal();
        (minimal != *self && (!has_request || age >= REQUEST_KEPT)).then_some(minimal)
    }

    fn minimal(&self) -> Self {
        let own = &self.volumes[0];
        // An encrypted root must list a key.
        let key = own.keys.first().map(|it| DataKey {
            from_epoch: 1,
            ..*it
        });
        Self {
            volume: self.volume,
            name: self.name.clone(),
            size_bytes: 0,
            epoch: self.epoch,
            generation: 0,
            owner: None,
            state: State::Deleted,
            nonce: self.nonce,
            predecessor: None,
            content: Content {
                cut_epoch: 0,
                cut_seq: 0,
                cut_time_ms: 0,
                map: None,
                tail: Vec::new(),
                inline: Inline::default(),
            },
            volumes: vec![NamedVolume {
                keys: key.into_iter().collect(),
                unnamed_from: None,
                ..own.clone()
            }],
            snapshots: Vec::new(),
            parent: None,
            boot: None,
            group: None,
            suspend: None,
            limits: Limits::default(),
            durability: None,
        }
    }
}

impl<W: World> Bucket<W> {
    /// The tombstone that replaces `root`.
    pub(crate) fn tombstone(&self, root: &Root) -> Root {
        let objects = root.content.tail.iter().map(|it| it.object);
        let has_objects = objects
            .chain(root.content.map)
            .any(|it| it.volume == root.volume);
        let last = has_objects.then(|| Snapshot {
            id: root.volume,
            name: LAST_STATE.to_owned(),
            size_bytes: root.size_bytes,
            content: Content {
                inline: Inline::default(),
                ..root.content.clone()
            },
        });
        let mut tomb = Root {
            owner: None,
            state: State::Deleted,
            snapshots: last.into_iter().collect(),
            durability: None,
            boot: None,
            ..self.after(root)
        };
        // Keep readers of the root from following references to deleted objects.
        (tomb.content.map, tomb.content.tail, tomb.content.inline) = Default::default();
        tomb.content.cut_time_ms = self.world().unix_time().0;
        tomb
    }

    /// Returns a test of whether a root object of this name and size is a minimal tombstone.
    pub(crate) fn minimal_test(&self) -> impl Fn(&VolumeName, u64) -> bool + use<W> {
        let name = VolumeName::parse("a").expect("a valid name");
        let sample = self
            .empty_root(&name, blockcache::Id::default(), 0)
            .minimal();
        // The name is stored twice.
        let fixed = sample.encode(self.root_mac()).len() as u64 - 2;
        move |name, bytes| {
            let least = fixed + 2 * name.as_str().len() as u64;
            (least..=least + EPOCH_BYTES_MAX).contains(&bytes)
        }
    }
}
