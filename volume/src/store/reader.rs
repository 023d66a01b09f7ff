//! Fetches, verifies, decrypts and decompresses ranges of objects. Errors name the object.

use std::cell::RefCell;
use std::ops::Range;
use std::rc::Rc;

use blockcache::{Cache, Epoch, Id};
use bytes::Bytes;
use world::store::Part;
use world::sync::{Semaphore, SemaphorePermit};
use world::{Store, StoreError, StoreErrorKind, World};

use super::bucket::Bucket;
use super::retry;
use crate::VolumeError;
use crate::crypto::keyring::PrefixKeys;
use crate::crypto::keys::Secret;
use crate::format::container::{self, Kind, ObjectRef, Target};
use crate::format::extent::ObjectName;
use crate::format::name::{VOLUMES, object_key};
use crate::format::root::{NamedVolume, Root};

/// Maximum concurrent map node reads per handle. A deep queue on a large cold volume would otherwise issue thousands,
/// delaying all other exports in the store client's queue.
pub(crate) const NODE_READS_MAX: usize = 32;

const TOO_SHORT: &str = "it is truncated: a frame is missing";

/// The volumes that a root lists, with their data keys. Shared by all readers and writers of a handle, so that running
/// work sees a new key.
#[derive(Debug)]
pub(crate) struct Volumes {
    named: Vec<Named>,
    node_reads: Semaphore,
}

#[derive(Debug)]
struct Named {
    volume: Id,
    name: String,
    /// In the root's order. Only the handle's own volume gains keys.
    keys: RefCell<Vec<OpenKey>>,
}

#[derive(Debug)]
struct OpenKey {
    id: [u8; 16],
    from_epoch: u64,
    secret: Secret,
}

/// An object's store key and candidate data keys.
#[derive(Debug)]
pub(crate) struct Address {
    pub(crate) key: String,
    /// One of these encrypted the object. Empty in an unencrypted prefix.
    data_keys: Vec<Secret>,
}

impl Volumes {
    pub(crate) fn new(root: &Root, keys: Option<&PrefixKeys>) -> Result<Self, VolumeError> {
        let named = root.volumes.iter().map(|named| {
            Ok(Named {
                volume: Id(named.volume),
                name: named.name.clone(),
                keys: RefCell::new(opened(root, named, keys)?),
            })
        });
        Ok(Self {
            named: named.collect::<Result<_, VolumeError>>()?,
            node_reads: Semaphore::new(NODE_READS_MAX),
        })
    }

    /// Waits for a permit to read a map node from the store.
    pub(crate) async fn turn(&self) -> SemaphorePermit<'_> {
        self.node_reads.acquire().await.expect("never closed")
    }

    /// Updates the volume's own keys from a newer published root. The newest key encrypts from now on.
    pub(crate) fn learn(&self, root: &Root, keys: Option<&PrefixKeys>) -> Result<(), VolumeError> {
        let (Some(own), Some(named)) = (self.named.first(), root.volumes.first()) else {
            return Ok(());
        };
        let is_known = {
            let known = own.keys.borrow();
            let listed = named.keys.iter().map(|key| key.id);
            known.iter().map(|key| key.id).eq(listed)
        };
        if !is_known {
            own.keys.replace(opened(root, named, keys)?);
        }
        Ok(())
    }

    /// The volume whose root this is.
    pub(crate) fn own(&self) -> Id {
        self.named.first().expect("a root names itself").volume
    }

    fn root_key(&self) -> String {
        let own = self.named.first().expect("a root names itself");
        format!("{VOLUMES}{}/root", own.name)
    }

    /// The volume's index in the root's list.
    pub(crate) fn number(&self, volume: Id) -> Option<u16> {
        let place = self.named.iter().position(|named| named.volume == volume)?;
        u16::try_from(place).ok()
    }

    pub(crate) fn id(&self, number: u16) -> Option<Id> {
        Some(self.named.get(usize::from(number))?.volume)
    }

    pub(crate) fn name(&self, number: u16) -> Option<&str> {
        Some(&self.named.get(usize::from(number))?.name)
    }

    /// The key that encrypts the volume's new objects.
    pub(crate) fn writing_key(&self, epoch: Epoch) -> Option<Secret> {
        self.named.first()?.keys(epoch).into_iter().next()
    }

    pub(crate) fn address(&self, kind: Kind, object: ObjectName) -> Result<Address, VolumeError> {
        let number = self.number(object.volume).ok_or_else(|| {
            let own = self.named.first().map_or("", |own| own.name.as_str());
            let what = format!("its map refers to unlisted volume {}", object.volume);
            VolumeError::damaged(&format!("nbd/{own}/root"), what)
        })?;
        let named = &self.named[usize::from(number)];
        Ok(Address {
            key: object_key(&named.name, kind.folder(), object.epoch, object.id),
            data_keys: named.keys(object.epoch),
        })
    }
}

impl Named {
    /// Keys that may have encrypted an object of this epoch, newest first: those added during it, then the key current
    /// at its start.
    fn keys(&self, epoch: Epoch) -> Vec<Secret> {
        let keys = self.keys.borrow();
        let begun = keys.iter().rev();
        let begun = begun.skip_while(|key| key.from_epoch > epoch.0);
        let mut found = Vec::new();
        for key in begun {
            found.push(key.secret.clone());
            if key.from_epoch < epoch.0 {
                break;
            }
        }
        if found.is_empty() {
            found.extend(keys.first().map(|key| key.secret.clone()));
        }
        found
    }
}

/// Unwraps the data keys of a volume listed in `root`.
fn opened(
    root: &Root,
    named: &NamedVolume,
    keys: Option<&PrefixKeys>,
) -> Result<Vec<OpenKey>, VolumeError> {
    let open = named.keys.iter().map(|key| {
        let keys = keys.expect("a root with data keys was authenticated by the prefix key");
        let secret = keys.unwrap(named.volume, key.id, &key.wrapped);
        let secret = secret.ok_or_else(|| {
            let what = format!("cannot decrypt data key {}", Id(key.id));
            VolumeError::damaged(&format!("nbd/{}/root", root.name), what)
        })?;
        Ok(OpenKey {
            id: key.id,
            from_epoch: key.from_epoch,
            secret,
        })
    });
    open.collect()
}

/// A fetched frame and the wanted range of its decoded bytes.
#[derive(Debug)]
pub(crate) struct FramePart {
    pub(crate) target: Target,
    pub(crate) stored: Bytes,
    pub(crate) wanted: Range<usize>,
}

/// Reads objects of some volumes.
#[derive(Clone, Debug)]
pub(crate) struct Reader<W: World> {
    pub(crate) bucket: Bucket<W>,
    pub(crate) volumes: Rc<Volumes>,
    /// The SSD cache for map nodes, if the volume is exported.
    pub(crate) cache: Option<Cache<W>>,
    /// The segments that have no object.
    pub(crate) inline: crate::format::inline::Inline,
}

impl<W: World> Reader<W> {
    /// A reader without a cache, for the states of a root.
    pub(crate) fn of(bucket: &Bucket<W>, root: &Root) -> Result<Self, VolumeError> {
        Ok(Self {
            bucket: bucket.clone(),
            volumes: Volumes::new(root, bucket.prefix_keys())?.into(),
            cache: None,
            inline: root.content.inline.clone(),
        })
    }

    pub(crate) fn missing(&self, key: &str) -> VolumeError {
        let (key, root) = (key.to_owned(), self.volumes.root_key());
        VolumeError::Missing { key, root }
    }

    /// Fetches and decodes a frame.
    pub(crate) async fn frame(&self, target: Target) -> Result<Vec<u8>, VolumeError> {
        let stored = target.offset..target.offset + target.stored;
        let got = self.stored(target.kind, target.object, stored).await?;
        self.open(target, got).await
    }

    /// Fetches a raw byte range of an object.
    pub(crate) async fn stored(
        &self,
        kind: Kind,
        object: ObjectName,
        range: Range<u32>,
    ) -> Result<Bytes, VolumeError> {
        if let Some(body) = self.inline.body(object.id) {
            let range = range.start as usize..range.end as usize;
            let part = body.get(range).map(|it| body.slice_ref(it));
            return part.ok_or_else(|| VolumeError::damaged(&self.volumes.root_key(), TOO_SHORT));
        }
        let key = self.volumes.address(kind, object)?.key;
        let part = Part::Range(u64::from(range.start)..u64::from(range.end));
        let (world, store) = (self.bucket.world(), self.bucket.store());
        let bytes = u64::from(range.end - range.start);
        let get = || {
            let wanted = super::hedge::SizedPart {
                part: part.clone(),
                bytes,
            };
            self.bucket.hedge().get(world, store, &key, wanted)
        };
        let got = match retry::read(world, get).await {
            Ok(got) => got.bytes,
            Err(error) if error.kind == StoreErrorKind::NotFound => return Err(self.missing(&key)),
            Err(error) if error.kind == StoreErrorKind::Refused => {
                return Err(self.refused(error, u64::from(range.end)).await);
            }
            Err(error) => return Err(error.into()),
        };
        if u32::try_from(got.len()) == Ok(range.end - range.start) {
            Ok(got)
        } else {
            Err(VolumeError::damaged(&key, TOO_SHORT))
        }
    }

    /// Classifies a refused read that ends at `end`. Denied access and an out-of-range read give the same error kind,
    /// so the object's size decides. A truncated object is corruption, not a credentials problem.
    async fn refused(&self, error: StoreError, end: u64) -> VolumeError {
        match self.bucket.store().get(&error.key, Part::Range(0..0)).await {
            Ok(object) if object.size < end => VolumeError::damaged(&error.key, TOO_SHORT),
            _ => error.into(),
        }
    }

    /// Verifies, decrypts and decompresses a fetched frame.
    pub(crate) async fn open(&self, target: Target, stored: Bytes) -> Result<Vec<u8>, VolumeError> {
        let Address { key, data_keys } = self.volumes.address(target.kind, target.object)?;
        let opening = move || container::open(&target, &data_keys, &stored);
        let opened = self.bucket.world().compute(opening).await;
        opened.map_err(|what| VolumeError::damaged(&key, what))
    }

    /// Like [`Self::open`] for many frame parts, with one result each. Consecutive parts of a frame share one decode.
    /// All run in one compute job, because handing a page to a thread costs more than decoding it.
    pub(crate) async fn open_parts(
        &self,
        parts: Vec<Result<FramePart, VolumeError>>,
    ) -> Vec<Result<Vec<u8>, VolumeError>> {
        let addressed = parts.into_iter().map(|part| {
            let part = part?;
            Ok((
                self.volumes.address(part.target.kind, part.target.object)?,
                part,
            ))
        });
        let parts: Vec<Result<_, VolumeError>> = addressed.collect();
        let opening = move || {
            let mut last: Option<(Target, Vec<u8>)> = None;
            let opened = parts.into_iter().map(|part| {
                let (Address { key, data_keys }, part) = part?;
                let damaged = |what| VolumeError::damaged(&key, what);
                let plain = match last.take() {
                    Some((target, plain)) if target == part.target => plain,
                    _ => {
                        container::open(&part.target, &data_keys, &part.stored).map_err(damaged)?
                    }
                };
                if part.wanted == (0..plain.len()) {
                    return Ok(plain);
                }
                // Copy, because a slice would keep the whole frame allocated.
                let wanted = plain.get(part.wanted).map(<[u8]>::to_vec);
                last = Some((part.target, plain));
                wanted.ok_or_else(|| damaged("it is shorter than the map says"))
            });
            opened.collect()
        };
        self.bucket.world().compute(opening).await
    }

    /// Fetches and decodes an object's index.
    pub(crate) async fn index(
        &self,
        kind: Kind,
        reference: &ObjectRef,
    ) -> Result<Vec<u8>, VolumeError> {
        self.frame(reference.target(kind)).await
    }

    /// An error about an object's content.
    pub(crate) fn damaged(&self, kind: Kind, object: ObjectName, what: &str) -> VolumeError {
        match self.volumes.address(kind, object) {
            Ok(address) => VolumeError::damaged(&address.key, what),
            Err(error) => error,
        }
    }
}
