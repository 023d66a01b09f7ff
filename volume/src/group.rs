//! The group root: one object that holds the roots of all members, so that they change atomically (rule 30). Pure:
//! encodes and decodes [`Group`]. See `docs/format/group.md` and `docs/internals/volumes.md`.
//!
//! ```text
//! member root        standalone ─────────► references the group ─────────► standalone
//!                                     │                        ▲
//! group root                 forming ─┴─► formed ──► dissolved ┘   (forming -> dissolved: aborted)
//! ```
//!
//! The members' own roots are authoritative until the group is formed. Group ids are never reused, so no root
//! references a group that it has left.

pub(crate) mod fork;
pub(crate) mod members;
pub(crate) mod membership;

use std::collections::BTreeSet;
use std::rc::Rc;

use blockcache::Id;
use serde::{Deserialize, Serialize};
use world::ETag;

use super::{RootView, VolumeError};
use crate::crypto::keys::Secret;
use crate::format::envelope::Envelope;
use crate::format::name::{NAME_BYTES_MAX, VolumeName};
use crate::format::root::{
    FORMAT_DURABILITY, GroupRef, Home, Root, Snapshot, State, Stored, TAIL_SEGMENTS_MAX,
};

pub(crate) const FORMAT: u16 = 1;

/// Key prefix of all group objects.
pub(crate) const GROUPS: &str = "groups/";
pub const GROUP_MEMBERS_MIN: usize = 2;
pub const GROUP_MEMBERS_MAX: usize = 16;
/// Soft limit on the body of a group root. Above it, permanent growth is refused: forming, forking and snapshots. The
/// headroom up to [`Envelope::body_bytes_max`] is for temporary growth.
pub(crate) const GROWTH_BYTES_MAX: usize = 2 << 20;

pub(crate) const ENVELOPE: Envelope = Envelope {
    magic: *b"GLIDGRUP",
    known: crate::journal::FORMAT_JOURNAL,
    body_bytes_max: 4 << 20,
};

/// The contents of a group root. Field order is part of the stored format.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Group {
    pub(crate) id: [u8; 16],
    /// Display name.
    pub(crate) name: String,
    /// Identifies the change that wrote this version (rule 13).
    pub(crate) nonce: [u8; 16],
    pub(crate) phase: Phase,
    pub(crate) members: Vec<Member>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Phase {
    /// The members' own roots are authoritative.
    Forming,
    /// The group root is authoritative.
    Formed,
    /// Holds each member's final state until its own root supersedes it. If it holds no member roots, the group was
    /// aborted while forming and the members' own roots are authoritative.
    Dissolved,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Member {
    pub(crate) volume: [u8; 16],
    pub(crate) name: String,
    /// Has no group reference. While forming: the member's initial root for a group fork, otherwise `None`.
    pub(crate) root: Option<Root>,
}

/// A group's root as it was read or written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StoredGroup {
    pub(crate) group: Group,
    pub(crate) etag: ETag,
}

/// A group's lifecycle state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GroupState {
    Forming,
    Formed,
    Dissolved,
    /// Aborted: dissolved before it was formed.
    GivenUp,
}

/// Public view of a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupView {
    pub id: Id,
    pub name: String,
    pub state: GroupState,
    pub members: Vec<MemberView>,
}

/// Public view of a group member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberView {
    pub name: String,
    pub volume: Id,
    /// The member's entry in the group root. `None` if the group is forming or was aborted.
    pub root: Option<RootView>,
}

/// Object key of a group root.
pub(crate) fn key(id: Id) -> String {
    format!("{GROUPS}{id}")
}

/// Tail segment limit per member. Members share a total of 64, so that apart from its fixed fields a group root is no
/// larger than a volume root can be.
pub(crate) fn tail_segments_max(members: usize) -> usize {
    let share = TAIL_SEGMENTS_MAX / members.max(1);
    share.max(TAIL_SEGMENTS_MAX / GROUP_MEMBERS_MAX)
}

impl Group {
    /// Encodes the root. An oversized body is a caller error, detected before anything is sent.
    pub(crate) fn encode(&self, mac_key: Option<&Secret>) -> Result<Vec<u8>, VolumeError> {
        self.roots().for_each(Root::assert_snapshots_are_stored);
        let body = self.body();
        if body.len() > ENVELOPE.body_bytes_max {
            return Err(VolumeError::Invalid(format!(
                "the root of group `{}` would be {} bytes, over the limit of {}: delete some of its snapshots",
                self.name,
                body.len(),
                ENVELOPE.body_bytes_max
            )));
        }
        Ok(ENVELOPE.seal(self.format(), &body, mac_key))
    }

    /// That of its newest member root. Each root's extension follows the body.
    pub(crate) fn format(&self) -> u16 {
        self.roots()
            .map(Root::format)
            .filter(|it| *it >= FORMAT_DURABILITY)
            .max()
            .unwrap_or(FORMAT)
    }

    fn body(&self) -> Vec<u8> {
        let (mut body, format) = (
            postcard::to_vec(self).expect("plain data always encodes"),
            self.format(),
        );
        self.roots()
            .for_each(|it| it.encode_extension(format, &mut body));
        body
    }

    /// Whether the body is within [`GROWTH_BYTES_MAX`].
    pub(crate) fn has_room(&self) -> bool {
        self.body().len() <= GROWTH_BYTES_MAX
    }

    /// Whether the body would still fit with one more snapshot per member.
    pub(crate) fn has_room_for_snapshot(&self) -> bool {
        let mut next = self.clone();
        for root in next.members.iter_mut().filter_map(|it| it.root.as_mut()) {
            root.snapshots.push(Snapshot {
                id: root.nonce,
                name: "x".repeat(NAME_BYTES_MAX),
                size_bytes: root.size_bytes,
                content: root.content.clone(),
            });
        }
        next.has_room()
    }

    /// Parses and validates the root read from the key of group `id`.
    pub(crate) fn decode(
        id: Id,
        bytes: &[u8],
        mac_key: Option<&Secret>,
    ) -> Result<Self, VolumeError> {
        let key = key(id);
        let letter = ENVELOPE.open(&key, bytes, mac_key)?;
        let damaged = |what: &str| VolumeError::damaged(&key, what);
        let undecodable = |_| damaged("its body does not decode");
        let (mut group, mut rest) =
            postcard::take_from_bytes::<Self>(letter.body).map_err(undecodable)?;
        for root in group.members.iter_mut().filter_map(|it| it.root.as_mut()) {
            rest = root
                .decode_extension(letter.format, rest)
                .ok_or_else(|| damaged("its body does not decode"))?;
        }
        if group.format() != letter.format {
            return Err(damaged("its format does not match its contents"));
        }
        if !rest.is_empty() {
            return Err(damaged("its body has trailing bytes"));
        }
        if group.id != id.0 {
            return Err(damaged("it is the root of another group"));
        }
        group.check(mac_key.is_some()).map_err(damaged)?;
        Ok(group)
    }

    fn check(&self, keyed: bool) -> Result<(), &'static str> {
        let count = self.members.len();
        if !(GROUP_MEMBERS_MIN..=GROUP_MEMBERS_MAX).contains(&count) {
            return Err("it has too few members, or too many");
        }
        VolumeName::parse(&self.name).map_err(|_bad| "its name is invalid")?;
        let names: BTreeSet<&str> = self.members.iter().map(|it| it.name.as_str()).collect();
        let volumes: BTreeSet<&[u8; 16]> = self.members.iter().map(|it| &it.volume).collect();
        if names.len() != count || volumes.len() != count {
            return Err("it has a duplicate member");
        }
        for member in &self.members {
            VolumeName::parse(&member.name).map_err(|_bad| "invalid member name")?;
            if let Some(root) = &member.root {
                if root.volume != member.volume || root.name != member.name || root.group.is_some()
                {
                    return Err("a member entry belongs to another volume");
                }
                root.check(keyed)?;
            }
        }
        self.check_phase()
    }

    /// Checks that all members have the same owner and state, and that the phase allows that state.
    fn check_phase(&self) -> Result<(), &'static str> {
        let count = self.roots().count();
        if count != 0 && count != self.members.len() || count == 0 && self.phase == Phase::Formed {
            return Err("its member entries are incomplete");
        }
        let mut roots = self.roots();
        let Some(first) = roots.next() else {
            return Ok(());
        };
        let may_be = match self.phase {
            Phase::Forming => first.state == State::Pending,
            Phase::Formed => matches!(first.state, State::Open | State::Detached),
            Phase::Dissolved => first.state == State::Detached,
        };
        if !may_be {
            return Err("its members are in an invalid state");
        }
        if roots.any(|it| it.state != first.state || it.owner != first.owner) {
            return Err("its members have different owners");
        }
        Ok(())
    }

    /// The member roots: either all or none.
    pub(crate) fn roots(&self) -> impl Iterator<Item = &Root> {
        self.members.iter().filter_map(|it| it.root.as_ref())
    }

    /// Whether the member roots stored here are authoritative, which they are once the group has been formed.
    pub(crate) fn counts(&self) -> bool {
        match self.phase {
            Phase::Forming => false,
            Phase::Formed => true,
            Phase::Dissolved => self.roots().next().is_some(),
        }
    }

    pub(crate) fn state(&self) -> GroupState {
        match self.phase {
            Phase::Forming => GroupState::Forming,
            Phase::Formed => GroupState::Formed,
            Phase::Dissolved if self.counts() => GroupState::Dissolved,
            Phase::Dissolved => GroupState::GivenUp,
        }
    }

    pub(crate) fn member(&self, name: &str) -> Option<&Member> {
        self.members.iter().find(|it| it.name == name)
    }

    /// The reference that a member's root stores.
    pub(crate) fn reference(&self) -> GroupRef {
        GroupRef {
            id: self.id,
            name: self.name.clone(),
        }
    }

    /// Returns a copy with the given member roots replaced.
    pub(crate) fn with(&self, roots: &[Root], nonce: [u8; 16]) -> Self {
        let mut next = self.clone();
        next.nonce = nonce;
        for root in roots {
            let found = next.members.iter_mut().find(|it| it.volume == root.volume);
            let member = found.expect("a root of a group is replaced by one of the same volume");
            member.root = Some(Root {
                group: None,
                ..root.clone()
            });
        }
        next
    }

    /// Returns a copy in another phase.
    pub(crate) fn turned(&self, phase: Phase, nonce: Id) -> Self {
        let mut next = Self {
            nonce: nonce.0,
            phase,
            ..self.clone()
        };
        // An aborted group is never deleted, and holds no member roots.
        if self.phase == Phase::Forming && phase == Phase::Dissolved {
            next.members.iter_mut().for_each(|it| it.root = None);
        }
        next
    }

    /// Comma-separated member names, for messages.
    pub(crate) fn names(&self) -> String {
        let names = self.members.iter().map(|it| it.name.as_str());
        names.collect::<Vec<_>>().join(", ")
    }
}

impl StoredGroup {
    /// A member's root, if the group root is authoritative.
    pub(crate) fn of_member(self: &Rc<Self>, member: &Member) -> Option<Stored> {
        let root = member.root.clone().filter(|_| self.group.counts())?;
        Some(Stored {
            root: Root {
                group: Some(self.group.reference()),
                ..root
            },
            etag: self.etag.clone(),
            home: Home::Group(Rc::clone(self)),
        })
    }

    /// All member roots, in group order.
    pub(crate) fn of_all(self: &Rc<Self>) -> Vec<Stored> {
        let members = self.group.members.iter();
        members.filter_map(|it| self.of_member(it)).collect()
    }

    pub(crate) fn view(&self) -> GroupView {
        let group = &self.group;
        let counts = group.counts();
        let members = group.members.iter().map(|member| MemberView {
            name: member.name.clone(),
            volume: Id(member.volume),
            root: member.root.as_ref().filter(|_| counts).map(|root| {
                let named = Root {
                    group: (group.phase == Phase::Formed).then(|| group.reference()),
                    ..root.clone()
                };
                named.view(&self.etag)
            }),
        });
        GroupView {
            id: Id(group.id),
            name: group.name.clone(),
            state: group.state(),
            members: members.collect(),
        }
    }
}
