//! Reads every object that a volume or snapshot needs, to find damage before a client or a restore does.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use world::World;

use super::needs::{ATTEMPTS_MAX, Depth, Fault, Needs};
use super::object;
use super::reader::Reader;
use crate::format::root::State;
use crate::{Bucket, VolumeError, VolumeName};

/// One pass over a store. It reads an object once, however many volumes share it, and never writes.
#[derive(Debug)]
pub struct Scrub<W: World> {
    bucket: Bucket<W>,
    needs: Needs,
    intact: RefCell<BTreeSet<[u8; 16]>>,
}

/// The damage of one volume.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Damage {
    /// One cause for each damaged `VOLUME` or `VOLUME@SNAPSHOT`.
    pub states: BTreeMap<String, String>,
    /// The keys of the objects that were missing or damaged.
    pub objects: BTreeSet<String>,
}

impl<W: World> Scrub<W> {
    pub fn new(bucket: &Bucket<W>) -> Self {
        Self {
            bucket: bucket.clone(),
            needs: Needs::default(),
            intact: RefCell::default(),
        }
    }

    /// Checks a volume with its snapshots. `after_read` gets the size of each object, and may wait to limit the rate. An
    /// outage is an error, not damage.
    pub async fn volume(
        &self,
        name: &VolumeName,
        after_read: &impl AsyncFn(u64),
    ) -> Result<Damage, VolumeError> {
        let mut damage = Damage::default();
        for _ in 0..ATTEMPTS_MAX {
            let root = match Box::pin(self.bucket.read_root(name)).await {
                Ok(Some(it)) if matches!(it.root.state, State::Deleted | State::Pending) => {
                    return Ok(Damage::default());
                }
                Ok(Some(stored)) => Ok(Box::new(stored.root)),
                Ok(None) => Err(super::bucket::vanished(name)),
                Err(error @ VolumeError::Store(_)) => return Err(error),
                Err(error) => Err(error),
            };
            let (reader, root) = match root.and_then(|it| Ok((Reader::of(&self.bucket, &it)?, it)))
            {
                Ok(opened) => opened,
                Err(error) => {
                    damage.states.insert(name.to_string(), error.to_string());
                    return Ok(damage);
                }
            };
            let check = async |key: &str| Box::pin(self.object(&reader, key, after_read)).await;
            let depth = match root.volumes.len() {
                1 => Depth::Ledger,
                _ => Depth::Map,
            };
            let checked = self
                .needs
                .check((&reader, &root), depth, &mut damage.objects, &check);
            let Some(faults) = Box::pin(checked).await? else {
                continue;
            };
            if faults.is_empty() {
                return Ok(Damage::default());
            }
            let states = faults.into_iter().map(|(snapshot, fault)| {
                let state = snapshot.map_or_else(|| name.to_string(), |it| format!("{name}@{it}"));
                (state, fault.error.to_string())
            });
            damage.states.extend(states);
            return Ok(damage);
        }
        Err(VolumeError::Invalid(format!(
            "the objects of `{name}` are replaced faster than they are read; raise the rate"
        )))
    }

    async fn object(
        &self,
        reader: &Reader<W>,
        key: &str,
        after_read: &impl AsyncFn(u64),
    ) -> Result<Option<Fault>, VolumeError> {
        let id = object::id_of(key).expect("states need no other objects");
        if self.intact.borrow().contains(&id) {
            return Ok(None);
        }
        let size = reader.whole(key).await.map(|it| it.0.len() as u64);
        after_read(*size.as_ref().unwrap_or(&0)).await;
        match size {
            Ok(_) => {
                self.intact.borrow_mut().insert(id);
                Ok(None)
            }
            Err(error) if error.is_unreadable() => Ok(Some(Fault {
                error,
                is_copied: false,
            })),
            Err(error) => Err(error),
        }
    }
}
