//! Plain files that another program keeps in a directory of the store. They are not encrypted.
//!
//! A file is the object `NAME`, followed by `NAME.part1` and so on if it is larger than [`Files::PART_BYTES`].

use bytes::Bytes;
use world::store::Part;
use world::{Store, StoreErrorKind, World};

use super::{backup, retry};
use crate::VolumeError;

const PART_SUFFIX: &str = ".part";

/// One directory of a store.
#[derive(Debug)]
pub struct Files<W, S> {
    world: W,
    store: S,
    prefix: String,
}

impl<W: World, S: Store> Files<W, S> {
    pub const PART_BYTES: u64 = 32 << 20;

    pub fn open(world: W, store: S, directory: &str) -> Result<Self, VolumeError> {
        let prefix = format!("{}/", check_name(directory.trim_end_matches('/'))?);
        backup::check_foreign(&prefix)?;
        Ok(Self {
            world,
            store,
            prefix,
        })
    }

    pub async fn list(&self) -> Result<Vec<String>, VolumeError> {
        let objects = backup::list(&self.world, &self.store, &self.prefix).await?;
        let names = objects
            .iter()
            .filter_map(|it| it.key.strip_prefix(&self.prefix));
        Ok(names.filter(|it| !is_part(it)).map(str::to_owned).collect())
    }

    /// Passes the content to `write` in order. Returns whether the file exists.
    pub async fn get<E: From<VolumeError>>(
        &self,
        name: &str,
        mut write: impl FnMut(Bytes) -> Result<(), E>,
    ) -> Result<bool, E> {
        for index in 0.. {
            let key = self.key(name, index)?;
            let read = async |part| retry::get(&self.world, &self.store, &key, part).await;
            let end = match read(Part::Suffix(Self::PART_BYTES)).await {
                Err(error) if error.kind == StoreErrorKind::NotFound => return Ok(index > 0),
                end => end.map_err(VolumeError::from)?,
            };
            // Another program may have written a larger object.
            let before = end.size - end.bytes.len() as u64;
            for at in (0..before.div_ceil(Self::PART_BYTES)).map(|it| it * Self::PART_BYTES) {
                let range = Part::Range(at..before.min(at + Self::PART_BYTES));
                write(read(range).await.map_err(VolumeError::from)?.bytes)?;
            }
            write(end.bytes)?;
            if end.size != Self::PART_BYTES {
                break;
            }
        }
        Ok(true)
    }

    /// Creates or replaces a file. `read` returns the bytes at an offset. The first part goes last, so a new file appears whole.
    pub async fn put<E: From<VolumeError>>(
        &self,
        name: &str,
        len: u64,
        read: impl Fn(u64, u64) -> Result<Bytes, E>,
    ) -> Result<(), E> {
        let parts = len.div_ceil(Self::PART_BYTES).max(1);
        if len == parts * Self::PART_BYTES {
            // A reader would take a part of a longer predecessor for this file's.
            self.delete_object(&self.key(name, parts)?).await?;
        }
        for index in (0..parts).rev() {
            let at = index * Self::PART_BYTES;
            let body = read(at, Self::PART_BYTES.min(len - at))?;
            self.put_object(&self.key(name, index)?, body).await?;
        }
        Ok(())
    }

    pub async fn delete(&self, name: &str) -> Result<(), VolumeError> {
        let key = self.key(name, 0)?;
        self.delete_object(&key).await?;
        for index in 1.. {
            let part = self.key(name, index)?;
            match retry::get(&self.world, &self.store, &part, Part::Suffix(1)).await {
                Err(error) if error.kind == StoreErrorKind::NotFound => break,
                found => drop(found?),
            }
            self.delete_object(&part).await?;
        }
        Ok(())
    }

    async fn put_object(&self, key: &str, body: Bytes) -> Result<(), VolumeError> {
        let mut attempt = 0;
        loop {
            let written = match retry::get(&self.world, &self.store, key, Part::Suffix(1)).await {
                Ok(old) => self.store.replace(key, &old.etag, body.clone()).await,
                Err(error) if error.kind == StoreErrorKind::NotFound => {
                    self.store.create(key, body.clone()).await
                }
                Err(error) => return Err(error.into()),
            };
            match written {
                Ok(_) => return Ok(()),
                Err(error)
                    if error.kind == StoreErrorKind::Refused || retry::is_last(&error, attempt) =>
                {
                    return Err(error.into());
                }
                Err(error) => retry::back_off(&self.world, attempt, error.retry_after).await,
            }
            attempt += 1;
        }
    }

    async fn delete_object(&self, key: &str) -> Result<(), VolumeError> {
        Ok(retry::delete(&self.world, &self.store, key).await?)
    }

    fn key(&self, name: &str, index: u64) -> Result<String, VolumeError> {
        let key = format!("{}{}", self.prefix, check_name(name)?);
        Ok(if index == 0 {
            key
        } else {
            format!("{key}{PART_SUFFIX}{index}")
        })
    }
}

fn is_part(name: &str) -> bool {
    name.rsplit_once(PART_SUFFIX)
        .is_some_and(|it| it.1.parse::<u64>().is_ok())
}

fn check_name(name: &str) -> Result<&str, VolumeError> {
    let is_plain = |it: &str| {
        !it.is_empty()
            && !it.starts_with('.')
            && it
                .chars()
                .all(|it| it.is_ascii_alphanumeric() || "-_.".contains(it))
    };
    match name.len() <= 512 && name.split('/').all(is_plain) && !is_part(name) {
        true => Ok(name),
        false => Err(VolumeError::Invalid(format!(
            "{name:?} is not a valid file name; use a relative path of letters, digits, `-`, `_` and `.`, without the ending `.partN`"
        ))),
    }
}
