//! The root: the mutable object that names a volume's state, changed only by compare-and-swap. Pure: bytes to [`Root`]
//! and back. See `docs/format/root.md`.
//!
//! Adding a field requires a new format, so the root has fields for all of snapshots, forks, suspend images and boot
//! objects. A group member's root points to the group (`group.rs`), which supersedes it. Such a root has its own format
//! number, so that builds without group support reject it.

use std::rc::Rc;

use blockcache::{Epoch, Id, Seq};
use serde::{Deserialize, Serialize};
use world::{ETag, UnixTime};

use super::container::ObjectRef;
use super::envelope::Envelope;
use super::extent::VOLUME_PAGES_MAX;
use super::inline::Inline;
use super::name::VolumeName;
use crate::crypto::keys::{Secret, Wrapped};
use crate::group::{StoredGroup, tail_segments_max};
use crate::journal::{DurabilitySetting, FORMAT_JOURNAL};
use crate::lineage::snapshots::is_of_fork;
use crate::{Change, GroupName, Limits, Owner, RootView, VolumeError, VolumeState};

/// The format of a standalone volume's root.
pub(crate) const FORMAT: u16 = 1;
/// The format of a root that defers to a group.
pub(crate) const FORMAT_MEMBER: u16 = 2;
/// The format of a root with a durability setting. Builds that would ignore the journal reject it.
pub(crate) const FORMAT_DURABILITY: u16 = 3;
/// The root format that adds inline segments and `store` durability.
pub const FORMAT_INLINE: u16 = 4;
/// Maximum segments in a root's tail (rule 26).
pub(crate) const TAIL_SEGMENTS_MAX: usize = 64;
/// Maximum user snapshots per volume.
pub const SNAPSHOTS_MAX: usize = 128;
/// Maximum snapshots, including the internal ones that hold cuts for forks.
pub(crate) const LISTED_MAX: usize = SNAPSHOTS_MAX + blockcache::FORKS_MAX;
/// Maximum volumes that one map may reference: its own and its ancestors.
pub(crate) const VOLUMES_MAX: usize = 256;
/// The owner of the volume that a repair or restore creates, until it is complete.
pub(crate) const UNFINISHED: &str = "an unfinished glidefs repair";
pub(crate) const KEYS_MAX: usize = 64;
const HOST_BYTES_MAX: usize = 255;
/// Length limit for parent and hypervisor names.
const TEXT_BYTES_MAX: usize = 1024;
/// Epochs and cuts increase by one, so a larger value indicates corruption.
const COUNT_MAX: u64 = 1 << 62;

pub(crate) const ENVELOPE: Envelope = Envelope {
    magic: *b"GLIDROOT",
    known: FORMAT_JOURNAL,
    body_bytes_max: 4 << 20,
};

/// The body of a root. Field order is part of the stored format.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Root {
    pub(crate) volume: [u8; 16],
    pub(crate) name: String,
    pub(crate) size_bytes: u64,
    pub(crate) epoch: u64,
    /// The generation of the placement that opened the volume (rule 19). 0 without an orchestrator.
    pub(crate) generation: u64,
    pub(crate) owner: Option<RootOwner>,
    pub(crate) state: State,
    /// Identifies the change that wrote this version (rule 13).
    pub(crate) nonce: [u8; 16],
    /// The root that the last take-over replaced (rule 13).
    pub(crate) predecessor: Option<Predecessor>,
    pub(crate) content: Content,
    /// The volumes that the map references, starting with this one.
    pub(crate) volumes: Vec<NamedVolume>,
    pub(crate) snapshots: Vec<Snapshot>,
    pub(crate) parent: Option<Parent>,
    /// The data that the guest read first after the last open (rule 28). A fork starts with its parent's.
    pub(crate) boot: Option<Boot>,
    /// The group that this volume is published with (rule 30). If set, the other fields are frozen as of joining.
    pub(crate) group: Option<GroupRef>,
    /// The memory image that belongs to exactly this cut (rule 34).
    pub(crate) suspend: Option<Image>,
    /// I/O rate limits.
    pub(crate) limits: Limits,
    /// Stored after the body, and only if set (rule 32).
    #[serde(skip)]
    pub(crate) durability: Option<DurabilitySetting>,
}

/// The state of a volume's bytes at one cut.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Content {
    pub(crate) cut_epoch: u64,
    pub(crate) cut_seq: u64,
    pub(crate) cut_time_ms: u64,
    /// The map index. `None` while all segments fit in the tail.
    pub(crate) map: Option<ObjectRef>,
    /// Segments newer than the map, oldest first.
    pub(crate) tail: Vec<TailSegment>,
    /// Stored after the root's body. A snapshot has none.
    #[serde(skip)]
    pub(crate) inline: Inline,
}

/// A segment that has not been folded into the map yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TailSegment {
    pub(crate) object: ObjectRef,
    /// The cut that added the segment.
    pub(crate) birth: u64,
    /// Pages of data that it holds.
    pub(crate) pages: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum State {
    Open,
    Detached,
    Pending,
    Suspended,
    Deleted,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RootOwner {
    pub(crate) cache: [u8; 16],
    pub(crate) host: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Predecessor {
    pub(crate) epoch: u64,
    pub(crate) nonce: [u8; 16],
    pub(crate) cut_epoch: u64,
    pub(crate) cut_seq: u64,
}

/// A volume that the map references, with its data keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NamedVolume {
    pub(crate) volume: [u8; 16],
    pub(crate) name: String,
    /// Sorted by `from_epoch`, and empty if unencrypted. Keys can rotate within an epoch, so an object uses any key
    /// added in its epoch or the last key before those.
    pub(crate) keys: Vec<DataKey>,
    /// The first cut whose map no longer references this volume. Only snapshots and readers of earlier cuts need it.
    pub(crate) unnamed_from: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DataKey {
    pub(crate) id: [u8; 16],
    pub(crate) from_epoch: u64,
    pub(crate) wrapped: Wrapped,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Snapshot {
    pub(crate) id: [u8; 16],
    pub(crate) name: String,
    pub(crate) size_bytes: u64,
    pub(crate) content: Content,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Parent {
    pub(crate) volume: [u8; 16],
    pub(crate) name: String,
    pub(crate) snapshot: Option<[u8; 16]>,
    pub(crate) cut_epoch: u64,
    pub(crate) cut_seq: u64,
    /// The fork's request id, which lets a retry recognize that the fork exists.
    pub(crate) request: [u8; 16],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Boot {
    pub(crate) object: ObjectRef,
    pub(crate) cut_epoch: u64,
    pub(crate) cut_seq: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct GroupRef {
    pub(crate) id: [u8; 16],
    /// For display only.
    pub(crate) name: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Image {
    pub(crate) id: [u8; 16],
    pub(crate) bytes: u64,
    pub(crate) hash: [u8; 32],
    pub(crate) hypervisor: String,
}

/// A root as last read or written, with the location and version of the object that holds it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Stored {
    /// `root.group` is set if and only if the root is stored in a group object.
    pub(crate) root: Root,
    /// The ETag of the containing object.
    pub(crate) etag: ETag,
    pub(crate) home: Home,
}

/// Where a root is stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Home {
    /// In the volume's own object.
    Own,
    /// In the volume's own object, which points to a group that is still forming. That group must be aborted before any
    /// change.
    Forming(Id),
    /// In the group's object.
    Group(Rc<StoredGroup>),
}

impl Stored {
    /// Wraps a root read from the volume's own object.
    pub(crate) fn own(mut root: Root, etag: ETag) -> Self {
        let home = match root.group.take() {
            Some(group) => Home::Forming(Id(group.id)),
            None => Home::Own,
        };
        Self { root, etag, home }
    }

    pub(crate) fn view(&self) -> RootView {
        self.root.view(&self.etag)
    }

    /// Maximum segments in this volume's tail.
    pub(crate) fn tail_max(&self) -> usize {
        match &self.home {
            Home::Own | Home::Forming(_) => TAIL_SEGMENTS_MAX,
            Home::Group(group) => tail_segments_max(group.group.members.len()),
        }
    }

    /// Whether both come from the same version of the same object. Different objects may have equal ETags.
    pub(crate) fn is_version_of(&self, other: &Self) -> bool {
        let group = |stored: &Self| match &stored.home {
            Home::Own | Home::Forming(_) => None,
            Home::Group(group) => Some(group.group.id),
        };
        self.etag == other.etag && group(self) == group(other)
    }

    /// Like `is_version_of`, but also compares volume, epoch and nonce. A member's object is unchanged while its group
    /// forms and dissolves, yet resolves to its own root before and to the group's last root after.
    pub(crate) fn is_same_as(&self, other: &Self) -> bool {
        let said = |it: &Self| (it.root.volume, it.root.epoch, it.root.nonce);
        self.is_version_of(other) && said(self) == said(other)
    }
}

impl Root {
    /// Whether a repair or restore is still filling the volume, or was interrupted.
    pub(crate) fn is_unfinished(&self) -> bool {
        self.state == State::Open && self.owner.as_ref().is_some_and(|it| it.host == UNFINISHED)
    }

    /// The missing data of an unfinished volume would read as zeros.
    pub(crate) fn check_finished(&self) -> Result<(), VolumeError> {
        match self.is_unfinished() {
            false => Ok(()),
            true => Err(VolumeError::Invalid(format!(
                "volume `{0}` is incomplete, because its `glidefs repair` or `glidefs restore` is running or was interrupted; wait for that command, repeat it, or run `glidefs export delete {0} --purge`",
                self.name
            ))),
        }
    }

    /// A standalone root keeps the format that older builds can read (rule 31).
    pub(crate) fn format(&self) -> u16 {
        match self.group {
            _ if matches!(self.durability, Some(DurabilitySetting::StoreJournal(_))) => {
                FORMAT_JOURNAL
            }
            _ if !self.content.inline.is_empty()
                || self.durability == Some(DurabilitySetting::Store) =>
            {
                FORMAT_INLINE
            }
            _ if self.durability.is_some() => FORMAT_DURABILITY,
            Some(_) => FORMAT_MEMBER,
            None => FORMAT,
        }
    }

    pub(crate) fn encode(&self, mac_key: Option<&Secret>) -> Vec<u8> {
        self.assert_snapshots_are_stored();
        let mut body = postcard::to_vec(self).expect("plain data always encodes");
        match (self.format(), self.durability) {
            (FORMAT_DURABILITY, Some(durability)) => {
                body.extend(postcard::to_vec(&durability).expect("plain data always encodes"));
            }
            (format, _) => self.encode_extension(format, &mut body),
        }
        ENVELOPE.seal(self.format(), &body, mac_key)
    }

    /// The format has no place for the inline segments of a snapshot, so they would be lost.
    pub(crate) fn assert_snapshots_are_stored(&self) {
        assert!(
            self.snapshots.iter().all(|it| it.content.inline.is_empty()),
            "a snapshot refers only to objects"
        );
    }

    /// Appends the fields that this format has after the body.
    pub(crate) fn encode_extension(&self, format: u16, body: &mut Vec<u8>) {
        if format >= FORMAT_DURABILITY {
            body.extend(postcard::to_vec(&self.durability).expect("plain data always encodes"));
        }
        if format >= FORMAT_INLINE {
            self.content.inline.encode(&self.content.tail, body);
        }
    }

    /// Returns the bytes that follow.
    pub(crate) fn decode_extension<'a>(
        &mut self,
        format: u16,
        mut rest: &'a [u8],
    ) -> Option<&'a [u8]> {
        if format >= FORMAT_DURABILITY {
            (self.durability, rest) = postcard::take_from_bytes(rest).ok()?;
        }
        if format >= FORMAT_INLINE {
            (self.content.inline, rest) = Inline::decode(&self.content.tail, rest)?;
        }
        Some(rest)
    }

    /// Parses and checks a root that was found under the volume's key.
    pub(crate) fn decode(
        name: &VolumeName,
        bytes: &[u8],
        mac_key: Option<&Secret>,
    ) -> Result<Self, VolumeError> {
        let key = name.root_key();
        let letter = ENVELOPE.open(&key, bytes, mac_key)?;
        let damaged = |what: &str| VolumeError::damaged(&key, what);
        let undecodable = |_| damaged("its body does not decode");
        let (mut root, mut rest) =
            postcard::take_from_bytes::<Self>(letter.body).map_err(undecodable)?;
        if letter.format == FORMAT_DURABILITY {
            let (durability, after) = postcard::take_from_bytes(rest).map_err(undecodable)?;
            (root.durability, rest) = (Some(durability), after);
        } else {
            rest = root
                .decode_extension(letter.format, rest)
                .ok_or_else(|| damaged("its body does not decode"))?;
        }
        if !rest.is_empty() {
            return Err(damaged("its body has trailing bytes"));
        }
        if root.name != name.as_str() {
            return Err(damaged("it is the root of another volume"));
        }
        if root.format() != letter.format {
            return Err(damaged("its format does not match its contents"));
        }
        root.check(mac_key.is_some()).map_err(damaged)?;
        Ok(root)
    }

    pub(crate) fn check(&self, keyed: bool) -> Result<(), &'static str> {
        let first = self.volumes.first().ok_or("it lists no volume")?;
        if first.volume != self.volume || first.name != self.name {
            return Err("its first volume entry is not its own");
        }
        if self.volumes.len() > VOLUMES_MAX || self.snapshots.len() > LISTED_MAX {
            return Err("its lists are too long");
        }
        let whole = self.size_bytes.is_multiple_of(blockcache::SECTOR_BYTES);
        let pages = self.size_bytes.div_ceil(blockcache::PAGE_BYTES);
        if !whole || pages > VOLUME_PAGES_MAX || !(1..=COUNT_MAX).contains(&self.epoch) {
            return Err("its size or epoch is invalid");
        }
        if self
            .owner
            .as_ref()
            .is_some_and(|owner| owner.host.len() > HOST_BYTES_MAX)
        {
            return Err("its owner's host name is too long");
        }
        // Otherwise the next change could exceed the root's size limit.
        let parent = self.parent.iter().map(|parent| &parent.name);
        let mut texts = parent.chain(self.suspend.iter().map(|image| &image.hypervisor));
        if texts.any(|text| text.len() > TEXT_BYTES_MAX) {
            return Err("the name of its parent or of its hypervisor is too long");
        }
        for volume in &self.volumes {
            if volume.keys.is_empty() == keyed || volume.keys.len() > KEYS_MAX {
                return Err("its keys do not match the keyring");
            }
            // Volume names become part of object keys.
            VolumeName::parse(&volume.name).map_err(|_bad| "invalid volume name")?;
            if volume.unnamed_from.is_some_and(|cut| cut > COUNT_MAX) {
                return Err("it released a volume at an invalid cut");
            }
        }
        // Operators may have to type the group name.
        let named = self.group.as_ref();
        if named.is_some_and(|it| VolumeName::parse(&it.name).is_err()) {
            return Err("invalid group name");
        }
        self.limits.check()?;
        self.content.check()?;
        if let Some(boot) = &self.boot {
            boot.object.check()?;
        }
        self.snapshots.iter().try_for_each(Snapshot::check)
    }

    /// Declares that no journal entry may be replayed over this root.
    pub(crate) fn end_journal_session(&mut self) {
        self.durability = self.durability.map(DurabilitySetting::without_session);
    }

    /// Whether another user snapshot fits.
    pub(crate) fn has_room(&self) -> bool {
        let snapshots = self.snapshots.iter();
        let of_people = snapshots.filter(|it| !is_of_fork(&it.name)).count();
        // A root with more snapshots would fail validation.
        of_people < SNAPSHOTS_MAX && self.snapshots.len() < LISTED_MAX
    }

    pub(crate) fn view(&self, etag: &ETag) -> RootView {
        RootView {
            volume: Id(self.volume),
            name: self.name.clone(),
            size_bytes: self.size_bytes,
            epoch: Epoch(self.epoch),
            state: self.state.into(),
            owner: self.owner.as_ref().map(|owner| Owner {
                cache: Id(owner.cache),
                host: owner.host.clone(),
            }),
            generation: self.generation,
            parent: self.parent.as_ref().map(|parent| parent.name.clone()),
            cut: Seq(self.content.cut_seq),
            cut_epoch: Epoch(self.content.cut_epoch),
            cut_time: UnixTime(self.content.cut_time_ms),
            nonce: Id(self.nonce),
            before_taken: self.predecessor.as_ref().map(|before| Change {
                nonce: Id(before.nonce),
                cut: Seq(before.cut_seq),
            }),
            etag: etag.clone(),
            group: self.group.as_ref().map(|group| GroupName {
                id: Id(group.id),
                name: group.name.clone(),
            }),
            limits: self.limits,
        }
    }

    /// Adapts a new volume's first root to replace a tombstone, so that epochs never repeat under one name.
    pub(crate) fn over(mut self, tomb: &Self) -> Self {
        self.epoch = tomb.epoch + 1;
        self.content.cut_epoch = self.epoch;
        self.predecessor = Some(tomb.as_predecessor());
        self
    }

    /// The summary of this root that its successor stores.
    pub(crate) fn as_predecessor(&self) -> Predecessor {
        Predecessor {
            epoch: self.epoch,
            nonce: self.nonce,
            cut_epoch: self.content.cut_epoch,
            cut_seq: self.content.cut_seq,
        }
    }

    /// Describes the owner for messages.
    pub(crate) fn owner_text(&self) -> String {
        match &self.owner {
            Some(owner) => format!("host `{}` (cache {})", owner.host, Id(owner.cache)),
            None => "nobody".to_owned(),
        }
    }
}

impl Snapshot {
    fn check(&self) -> Result<(), &'static str> {
        let whole = self.size_bytes.is_multiple_of(blockcache::SECTOR_BYTES);
        if !whole || self.size_bytes.div_ceil(blockcache::PAGE_BYTES) > VOLUME_PAGES_MAX {
            return Err("the size of a snapshot is invalid");
        }
        // Clients connect by this name.
        VolumeName::parse(&self.name).map_err(|_bad| "invalid snapshot name")?;
        self.content.check()
    }
}

impl Content {
    /// The part of the tail that exists as objects.
    pub(crate) fn stored_tail(&self) -> &[TailSegment] {
        &self.tail[..self.tail.len() - self.inline.len()]
    }

    fn check(&self) -> Result<(), &'static str> {
        if self.tail.len() > TAIL_SEGMENTS_MAX {
            return Err("its tail is too long");
        }
        if self.cut_seq > COUNT_MAX || self.cut_epoch > COUNT_MAX {
            return Err("its cut is invalid");
        }
        let mut ids: Vec<[u8; 16]> = self.tail.iter().map(TailSegment::id).collect();
        ids.sort_unstable();
        if !ids.is_sorted_by(|a, b| a < b) {
            return Err("its tail lists a segment twice");
        }
        let tail = self.tail.iter();
        if tail
            .clone()
            .any(|it| it.birth > COUNT_MAX || it.pages > VOLUME_PAGES_MAX)
        {
            return Err("its tail has an invalid count");
        }
        let objects = self.map.iter().chain(tail.map(|it| &it.object));
        objects.into_iter().try_for_each(ObjectRef::check)
    }
}

impl TailSegment {
    pub(crate) fn id(&self) -> [u8; 16] {
        self.object.id
    }
}

impl RootOwner {
    pub(crate) fn new(owner: &Owner) -> Self {
        // The host name is only for display, so truncate it instead of failing.
        let mut host = owner.host.clone();
        host.truncate(host.floor_char_boundary(HOST_BYTES_MAX));
        Self {
            cache: owner.cache.0,
            host,
        }
    }
}

impl From<State> for VolumeState {
    fn from(state: State) -> Self {
        match state {
            State::Open => Self::Open,
            State::Detached => Self::Detached,
            State::Pending => Self::Pending,
            State::Suspended => Self::Suspended,
            State::Deleted => Self::Deleted,
        }
    }
}

impl From<VolumeState> for State {
    fn from(state: VolumeState) -> Self {
        match state {
            VolumeState::Open => Self::Open,
            VolumeState::Detached => Self::Detached,
            VolumeState::Pending => Self::Pending,
            VolumeState::Suspended => Self::Suspended,
            VolumeState::Deleted => Self::Deleted,
        }
    }
}
