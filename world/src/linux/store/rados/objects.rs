//! The object store on a RADOS pool (`rados://pool/prefix`).
//!
//! An attribute holds each object's ETag, `CREATION-VERSION-SIZE`, which conditional writes compare. RADOS cannot list
//! by prefix, so a sorted index has one entry per creation. The entry is added before the object and removed after it:
//! the index never misses an object, and a listing skips entries without one.

use std::collections::BTreeSet;
use std::ffi::{CStr, CString};
use std::io::{self, ErrorKind};
use std::sync::Arc;

use bytes::Bytes;
use tokio::runtime::Handle;

use super::binding::{Pool, Step};
use super::{Connection, RadosConfig, hex};
use crate::linux::StoreConfig;
use crate::linux::store::Request;
use crate::store::{ETag, Listed, Object, Part, WHOLE_BYTES_MAX};

const ETAG: &CStr = c"glidefs.etag";
/// Part of the stored format.
const INDEX_SHARDS: u8 = 16;
/// Separates key and creation in an index entry. It sorts before every character of a key.
const SEPARATOR: char = '\x01';
const PAGE_KEYS_MAX: u64 = 256;
/// How often a read or delete is repeated when the object changes under it. It then fails as temporary.
const RACES_MAX: u32 = 8;

#[derive(Clone)]
pub(in crate::linux::store) struct Rados {
    connection: Arc<Connection>,
    prefix: Arc<str>,
}

/// The blocking operations on one prefix.
pub(in crate::linux::store) struct Objects<'a> {
    pool: &'a Pool,
    prefix: &'a str,
}

impl Rados {
    /// `location` is `pool/prefix`.
    pub(in crate::linux::store) fn new(location: &str, config: &StoreConfig, edge: Handle) -> Self {
        let (pool, prefix) = location.split_once('/').unwrap_or((location, ""));
        let config = RadosConfig::new(
            pool,
            config.endpoint.as_deref(),
            config.access_key_id.as_deref(),
        );
        Self {
            connection: Connection::new(config, edge),
            prefix: prefix.trim_matches('/').into(),
        }
    }

    pub(in crate::linux::store) fn request<T: Send + 'static>(
        &self,
        work: impl FnOnce(Objects<'_>) -> io::Result<T> + Send + 'static,
    ) -> Request<T> {
        let Self { connection, prefix } = self.clone();
        Request::Cloud(Box::pin(connection.run(move |pool| {
            work(Objects {
                pool,
                prefix: &prefix,
            })
        })))
    }
}

impl Objects<'_> {
    pub(in crate::linux::store) fn get(&self, key: &str, part: &Part) -> io::Result<Object> {
        let object = self.name(key);
        for _ in 0..RACES_MAX {
            let etag = self.pool.attribute(&object, ETAG)?;
            let size = size_in(&etag)?;
            let range = match part {
                Part::All if size <= WHOLE_BYTES_MAX => 0..size,
                Part::Range(range) if range.start <= range.end && range.end <= size => {
                    range.clone()
                }
                Part::Suffix(len) => size.saturating_sub(*len)..size,
                Part::All | Part::Range(_) => {
                    return Err(io::Error::other(format!(
                        "cannot read {part:?} of an object of {size} bytes"
                    )));
                }
            };
            let bytes = self
                .pool
                .read(&object, range.start, range.end - range.start)?
                .into();
            if self.pool.attribute(&object, ETAG)? == etag {
                return Ok(Object {
                    bytes,
                    etag: ETag(etag),
                    size,
                });
            }
        }
        Err(io::Error::from_raw_os_error(libc::EAGAIN))
    }

    pub(in crate::linux::store) fn create(&self, key: &str, body: &Bytes) -> io::Result<ETag> {
        let etag = format!("{}-0-{}", random()?, body.len());
        let (index, entry) = self.entry(key, &etag)?;
        self.pool.write(&index, &[Step::AddKey(&entry)])?;
        let created = self.pool.write(
            &self.name(key),
            &[
                Step::CreateNew,
                Step::Replace(body),
                Step::SetAttribute(ETAG, &etag),
            ],
        );
        if created
            .as_ref()
            .is_err_and(|error| error.kind() == ErrorKind::AlreadyExists)
        {
            let _harmless_if_left = self.pool.write(&index, &[Step::RemoveKey(&entry)]);
        }
        created.map(|()| ETag(etag))
    }

    pub(in crate::linux::store) fn replace(
        &self,
        key: &str,
        seen: &ETag,
        body: &Bytes,
    ) -> io::Result<ETag> {
        let etag = format!("{}-{}-{}", creation_in(&seen.0), random()?, body.len());
        self.pool.write(
            &self.name(key),
            &[
                Step::MustExist,
                Step::AttributeIs(ETAG, &seen.0),
                Step::Replace(body),
                Step::SetAttribute(ETAG, &etag),
            ],
        )?;
        Ok(ETag(etag))
    }

    pub(in crate::linux::store) fn delete(&self, key: &str) -> io::Result<()> {
        let object = self.name(key);
        for _ in 0..RACES_MAX {
            let Some(etag) = if_found(self.pool.attribute(&object, ETAG))? else {
                return Ok(());
            };
            match if_found(self.pool.write(
                &object,
                &[
                    Step::MustExist,
                    Step::AttributeIs(ETAG, &etag),
                    Step::Remove,
                ],
            )) {
                Err(error) if error.raw_os_error() == Some(libc::ECANCELED) => continue,
                removed => removed?,
            };
            let (index, entry) = self.entry(key, &etag)?;
            return self.pool.write(&index, &[Step::RemoveKey(&entry)]);
        }
        Err(io::Error::from_raw_os_error(libc::EAGAIN))
    }

    /// Merges the index shards. Each shard's next page is read when its last entry is reached.
    pub(in crate::linux::store) fn list(
        &self,
        prefix: &str,
        after: &str,
        count_max: usize,
    ) -> io::Result<Vec<Listed>> {
        let page = |shard: u8, after: &str| -> io::Result<Vec<(String, Option<u8>)>> {
            let entries = if_found(self.pool.keys(
                &self.index(shard),
                after,
                PAGE_KEYS_MAX.min(count_max as u64),
            ))?;
            let entries = entries.unwrap_or_default().into_iter().rev().enumerate();
            Ok(entries
                .map(|(from_end, entry)| (entry, (from_end == 0).then_some(shard)))
                .collect())
        };
        let start = format!("{after}\x02").max(prefix.to_owned());
        let (mut entries, mut listed) = (BTreeSet::new(), Vec::<Listed>::new());
        for shard in 0..INDEX_SHARDS {
            entries.extend(page(shard, &start)?);
        }
        while listed.len() < count_max
            && let Some((entry, exhausted)) = entries.pop_first()
            && entry.starts_with(prefix)
        {
            if let Some(shard) = exhausted {
                entries.extend(page(shard, &entry)?);
            }
            let key = entry.split(SEPARATOR).next().unwrap_or_default();
            if listed.last().is_none_or(|last| last.key != key)
                && let Some(size) = if_found(self.pool.size(&self.name(key)))?
            {
                listed.push(Listed {
                    key: key.to_owned(),
                    size,
                });
            }
        }
        Ok(listed)
    }

    fn name(&self, key: &str) -> String {
        format!("{}/{key}", self.prefix)
    }

    fn index(&self, shard: u8) -> String {
        format!("{}#index.{shard}", self.prefix)
    }

    /// The index object and the entry for one creation of a key.
    fn entry(&self, key: &str, etag: &str) -> io::Result<(String, CString)> {
        let shard = key.bytes().fold(0, u8::wrapping_add) % INDEX_SHARDS;
        Ok((
            self.index(shard),
            CString::new(format!("{key}{SEPARATOR}{}", creation_in(etag)))?,
        ))
    }
}

fn creation_in(etag: &str) -> &str {
    etag.split('-').next().unwrap_or_default()
}

fn size_in(etag: &str) -> io::Result<u64> {
    etag.rsplit('-')
        .next()
        .unwrap_or_default()
        .parse()
        .map_err(io::Error::other)
}

fn if_found<T>(outcome: io::Result<T>) -> io::Result<Option<T>> {
    match outcome {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        outcome => outcome.map(Some),
    }
}

fn random() -> io::Result<String> {
    let mut id = [0; 16];
    rustix::rand::getrandom(&mut id, rustix::rand::GetRandomFlags::empty())?;
    Ok(hex(id))
}
