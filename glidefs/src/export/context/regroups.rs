//! Records the changes of group membership that are in progress, so that a restart completes them (rule 47).
//!
//! Each has one slot of the file `regroups` (`docs/format/log.md`). A torn slot is ignored: its change had not begun, or had ended.

use std::cell::{OnceCell, RefCell};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use world::sync::Semaphore;
use world::{Buf, DiskError, DiskErrorKind, File as _, OpenMode, World};

const SLOT_BYTES: usize = 32 << 10;

/// Field order is part of the format.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Regroup {
    pub(crate) request: [u8; 16],
    pub(crate) label: String,
    pub(crate) members: Vec<String>,
    /// The new members and those of the old groups.
    pub(crate) affected: Vec<String>,
    pub(crate) old_groups: Vec<[u8; 16]>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Slot(u64);

#[derive(Debug)]
pub(crate) struct Regroups<W: World> {
    world: W,
    path: PathBuf,
    /// Created by the first change.
    file: OnceCell<W::File>,
    opening: Semaphore,
    used: RefCell<BTreeSet<Slot>>,
}

impl<W: World> Regroups<W> {
    /// Also returns the changes that the previous process did not finish.
    pub(crate) async fn open(
        world: W,
        directory: &Path,
    ) -> Result<(Self, Vec<(Slot, Regroup)>), DiskError> {
        let (path, mut found) = (directory.join("regroups"), Vec::new());
        let file = match world.open(&path, OpenMode::Existing).await {
            Ok(file) => {
                for slot in (0..file.size().await? / SLOT_BYTES as u64).map(Slot) {
                    let (bytes, read) = file.read_at(slot.offset(), Buf::zeroed(SLOT_BYTES)).await;
                    read?;
                    found.extend(decode(&bytes).map(|it| (slot, it)));
                }
                OnceCell::from(file)
            }
            Err(error) if error.kind == DiskErrorKind::NotFound => OnceCell::new(),
            Err(error) => return Err(error),
        };
        let used = RefCell::new(found.iter().map(|(slot, _)| *slot).collect());
        Ok((
            Self {
                world,
                path,
                file,
                opening: Semaphore::new(1),
                used,
            },
            found,
        ))
    }

    /// Returns a slot that no other change uses until [`Self::clear`].
    pub(crate) fn reserve(&self) -> Slot {
        let mut used = self.used.borrow_mut();
        let free = (0..=used.len() as u64)
            .map(Slot)
            .find(|it| !used.contains(it));
        let free = free.expect("there are more candidates than used slots");
        used.insert(free);
        free
    }

    pub(crate) async fn record(&self, slot: Slot, regroup: &Regroup) -> Result<(), DiskError> {
        let body = postcard::to_vec(regroup).expect("a plain struct");
        self.write(slot, &[blake3::hash(&body).as_bytes(), &body[..]].concat())
            .await
    }

    pub(crate) async fn clear(&self, slot: Slot) {
        if let Err(error) = self.write(slot, &[]).await {
            tracing::warn!(%error, "cannot record the end of a group change; a restart tries it again");
        }
        self.used.borrow_mut().remove(&slot);
    }

    async fn write(&self, slot: Slot, bytes: &[u8]) -> Result<(), DiskError> {
        let file = {
            let _turn = self.opening.acquire().await;
            match self.file.get() {
                Some(file) => file,
                None => {
                    let created = self.world.open(&self.path, OpenMode::Create).await?;
                    self.file.get_or_init(|| created)
                }
            }
        };
        let mut buffer = Buf::zeroed(SLOT_BYTES);
        buffer[..bytes.len()].copy_from_slice(bytes);
        let (_, written) = file.write_at(slot.offset(), buffer).await;
        written?;
        file.persist().await
    }
}

impl Slot {
    fn offset(self) -> u64 {
        self.0 * SLOT_BYTES as u64
    }
}

fn decode(slot: &[u8]) -> Option<Regroup> {
    let (hash, body) = slot.split_first_chunk::<{ blake3::OUT_LEN }>()?;
    let (regroup, padding) = postcard::take_from_bytes(body).ok()?;
    (blake3::hash(&body[..body.len() - padding.len()]) == *hash).then_some(regroup)
}
