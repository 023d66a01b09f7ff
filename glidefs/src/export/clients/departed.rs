//! Who lost a disk without a goodbye, and what it held then.
//!
//! A guest that was left running where its volume was given up, or taken, knows an old content. Should its program find the
//! volume here again once somebody else has written to it, its next write of what it remembers would destroy the newer filesystem.

use std::cell::RefCell;
use std::collections::VecDeque;

use blockcache::{Epoch, Id, Seq};
use serde::{Deserialize, Serialize};
use world::Peer;

/// Beyond this the oldest are let in again unseen.
const LEFT_MAX: usize = 4096;

/// What a volume holds: its last write, and the epoch of who made or published it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Content {
    pub(crate) volume: Id,
    pub(crate) epoch: Epoch,
    pub(crate) last: Seq,
    /// The store has its last write. Else this log alone has, which nobody else writes to.
    pub(crate) is_stored: bool,
}

impl Content {
    /// Whether nobody has written since it was as `known`.
    pub(crate) fn is_still(&self, known: &Self) -> bool {
        let is_same = (self.volume, self.last) == (known.volume, known.last);
        is_same && (self.epoch == known.epoch || !self.is_stored)
    }
}

/// One who lost a disk, as the next process is told. The order of the fields is a format (`docs/format/handover.md`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Departed {
    pid: u32,
    uid: u32,
    volume: [u8; 16],
    epoch: u64,
    last: u64,
    is_stored: bool,
}

/// Processes of this machine. Another host is many guests, and a new one of them knows nothing.
#[derive(Debug, Default)]
pub(crate) struct DepartedClients(RefCell<VecDeque<(Peer, Content)>>);

impl DepartedClients {
    /// Begins with what the process before knew.
    pub(crate) fn of(departed: &[Departed]) -> Self {
        let left = departed.iter().take(LEFT_MAX).map(|it| {
            let content = Content {
                volume: Id(it.volume),
                epoch: Epoch(it.epoch),
                last: Seq(it.last),
                is_stored: it.is_stored,
            };
            let (pid, uid) = (it.pid, it.uid);
            (Peer::Process { pid, uid }, content)
        });
        Self(RefCell::new(left.collect()))
    }

    /// All but those who have what they knew still.
    pub(crate) fn departed(&self, has: impl Fn(&Peer, &Content) -> bool) -> Vec<Departed> {
        let left = self.0.borrow();
        let departed = left.iter().filter_map(|(peer, known)| match *peer {
            Peer::Process { pid, uid } if !has(peer, known) => Some(Departed {
                pid,
                uid,
                volume: known.volume.0,
                epoch: known.epoch.0,
                last: known.last.0,
                is_stored: known.is_stored,
            }),
            _ => None,
        });
        departed.collect()
    }

    /// Its last connection broke. What it knew before of the same volume is over.
    pub(crate) fn lost(&self, peer: &Peer, content: Content) {
        if !matches!(peer, Peer::Process { .. }) {
            return;
        }
        self.forget(peer, content.volume);
        let mut left = self.0.borrow_mut();
        if left.len() == LEFT_MAX {
            left.pop_front();
        }
        left.push_back((peer.clone(), content));
    }

    /// It is done with the volume, and knows nothing of it any more.
    pub(crate) fn forget(&self, peer: &Peer, volume: Id) {
        let mut left = self.0.borrow_mut();
        left.retain(|(who, known)| who != peer || known.volume != volume);
    }

    /// Whether it has lost anything.
    pub(crate) fn knows(&self, peer: &Peer) -> bool {
        self.0.borrow().iter().any(|(who, _)| who == peer)
    }

    /// What it knows of a volume; none if it never wrote to it, or is done with it.
    pub(crate) fn known(&self, peer: &Peer, volume: Id) -> Option<Content> {
        let left = self.0.borrow();
        let mut known = left.iter().filter(|(who, _)| who == peer);
        let found = known.find(|(_, known)| known.volume == volume);
        found.map(|(_, known)| *known)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GUEST: Peer = Peer::Process { pid: 7, uid: 0 };

    fn content(volume: u8, last: u64) -> Content {
        Content {
            volume: Id([volume; 16]),
            epoch: Epoch(1),
            last: Seq(last),
            is_stored: true,
        }
    }

    #[test]
    fn as_many_writes_of_somebody_else_are_another_content() {
        let known = content(1, 5);
        let taken = Content {
            epoch: Epoch(2),
            ..known
        };
        assert!(known.is_still(&known) && !taken.is_still(&known));
        // Opened again here before its last writes were published.
        let resumed = Content {
            is_stored: false,
            ..taken
        };
        assert!(resumed.is_still(&known));
        assert!(!content(1, 6).is_still(&known));
    }

    #[test]
    fn the_last_that_a_process_knew_of_each_volume_counts() {
        let former = DepartedClients::default();
        former.lost(&GUEST, content(1, 5));
        former.lost(&GUEST, content(2, 6));
        former.lost(&GUEST, content(1, 9));
        assert_eq!(former.known(&GUEST, Id([1; 16])), Some(content(1, 9)));
        let other = Peer::Process { pid: 8, uid: 0 };
        assert_eq!(former.known(&other, Id([1; 16])), None);
        former.forget(&GUEST, Id([1; 16]));
        assert_eq!(former.known(&GUEST, Id([1; 16])), None);
        assert_eq!(former.known(&GUEST, Id([2; 16])), Some(content(2, 6)));
    }

    #[test]
    fn another_host_is_many_guests_and_the_oldest_go_first() {
        let former = DepartedClients::default();
        let host = Peer::Host(std::net::Ipv4Addr::LOCALHOST.into());
        former.lost(&host, content(1, 5));
        assert_eq!(former.known(&host, Id([1; 16])), None);
        let process = |pid| Peer::Process { pid, uid: 0 };
        let most = u32::try_from(LEFT_MAX).expect("small");
        (0..=most).for_each(|pid| former.lost(&process(pid), content(1, 5)));
        assert_eq!(former.known(&process(0), Id([1; 16])), None);
        assert!(former.known(&process(1), Id([1; 16])).is_some());
    }
}
