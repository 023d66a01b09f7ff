//! Cloud stores and the in-memory store, through the `object_store` crate.
//!
//! This module works around two quirks. The crate reports a failed `If-Match` and a missing object alike, so a second
//! request tells them apart. Some S3-compatible stores compare `ETag`s without quotes, which is detected when a store
//! rejects its own current `ETag`.

mod listing;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use object_store::list::PaginatedListStore;
use object_store::path::Path;
use object_store::{
    Attribute, GetOptions, GetRange, ObjectMeta, ObjectStore, ObjectStoreExt, PutMode, PutOptions,
    PutResult, UpdateVersion,
};
use url::Url;

use super::checksum::Upload;
use super::downloads::Downloads;
use super::failure::{Access, Failure, http_status};
use super::{StoreConfig, StoreConfigError, StoreOptions, clients};
use crate::store::{ETag, Object, Part, StoreErrorKind, WHOLE_BYTES_MAX};

/// A bucket and a prefix in it.
pub(super) struct Cloud {
    store: Arc<dyn ObjectStore>,
    /// `None` for memory.
    pages: Option<Arc<dyn PaginatedListStore>>,
    checksummed: Option<super::checksum::Checksummed>,
    is_azure: bool,
    storage_class: Option<String>,
    is_strict: bool,
    may_be_unsorted: bool,
    checks_before_replace: AtomicBool,
    prefix: Path,
    version: Version,
    /// This store compares ETags without their quotes.
    bare_etags: AtomicBool,
    /// A response included a version ID, so the bucket is versioned.
    keeps_versions: AtomicBool,
    downloads: Arc<Downloads>,
}

/// The field that identifies an object's version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Version {
    ETag,
    /// GCS conditions a put on the generation.
    Generation,
}

impl Cloud {
    pub(super) fn open(
        config: &StoreConfig,
        options: &StoreOptions,
    ) -> Result<Self, StoreConfigError> {
        let bad_url = |why: String| StoreConfigError::Url {
            url: config.url.clone(),
            why,
        };
        let url = Url::parse(&config.url).map_err(|error| bad_url(error.to_string()))?;
        let bucket = url.host_str().unwrap_or_default();
        if bucket.is_empty() && url.scheme() != "memory" {
            return Err(bad_url("missing bucket name".to_owned()));
        }
        let prefix = Path::from_url_path(url.path()).map_err(|error| bad_url(error.to_string()))?;

        let (store, pages, checksummed) = clients::build(config, options, &url)?;
        Ok(Self {
            store,
            pages,
            checksummed,
            is_azure: url.scheme() == "az",
            storage_class: options.storage_class.clone(),
            may_be_unsorted: options.may_list_unsorted,
            is_strict: options.strict_conditional_writes,
            checks_before_replace: AtomicBool::new(false),
            prefix,
            version: match url.scheme() {
                "gs" => Version::Generation,
                _ => Version::ETag,
            },
            bare_etags: AtomicBool::new(false),
            keeps_versions: AtomicBool::new(false),
            downloads: Downloads::new(),
        })
    }

    pub(super) async fn get(&self, key: &str, part: Part) -> Result<Object, Failure> {
        let path = self.path(key)?;
        let range = match part {
            Part::All => None,
            // The library rejects an empty range, so get the metadata with a HEAD.
            Part::Range(range) if range.is_empty() => return self.get_nothing(&path).await,
            Part::Suffix(0) => return self.get_nothing(&path).await,
            Part::Range(range) => Some(GetRange::Bounded(range)),
            Part::Suffix(len) => Some(GetRange::Suffix(len)),
        };
        match self.get_range(&path, range.clone()).await {
            // Some stores reject a suffix range on an empty object, and Azure has no suffix ranges.
            Err(error) if matches!(range, Some(GetRange::Suffix(_))) && suffix_refused(&error) => {
                self.get_end(&path, range).await
            }
            Err(error) => Err(Failure::of(Access::Read, &error)),
            Ok(answer) => self.object(range, answer),
        }
    }

    async fn get_range(
        &self,
        path: &Path,
        range: Option<GetRange>,
    ) -> object_store::Result<Answer> {
        let is_whole = range.is_none();
        let options = GetOptions {
            range,
            ..GetOptions::default()
        };
        let result = self.store.get_opts(path, options).await?;
        let (meta, range) = (result.meta.clone(), result.range.clone());
        let bytes = match is_whole && meta.size > WHOLE_BYTES_MAX {
            true => Bytes::new(),
            false => self.downloads.body(result).await?,
        };
        Ok(Answer { meta, range, bytes })
    }

    /// Emulates a suffix range with a HEAD and a bounded range.
    async fn get_end(&self, path: &Path, range: Option<GetRange>) -> Result<Object, Failure> {
        let nothing = self.get_nothing(path).await?;
        let Some(GetRange::Suffix(len)) = range else {
            return Ok(nothing);
        };
        if nothing.size == 0 {
            return Ok(nothing);
        }
        let range = GetRange::Bounded(nothing.size.saturating_sub(len)..nothing.size);
        match self.get_range(path, Some(range.clone())).await {
            Ok(answer) => self.object(Some(range), answer),
            Err(error) => Err(Failure::of(Access::Read, &error)),
        }
    }

    async fn get_nothing(&self, path: &Path) -> Result<Object, Failure> {
        let head = self.store.head(path).await;
        let meta = head.map_err(|error| Failure::of_head(&error))?;
        Ok(Object {
            bytes: Bytes::new(),
            etag: self.etag(meta.e_tag, meta.version, Access::Read)?,
            size: meta.size,
        })
    }

    /// Checks that the response contains exactly the requested range.
    fn object(&self, asked: Option<GetRange>, answer: Answer) -> Result<Object, Failure> {
        let Answer { meta, range, bytes } = answer;
        if asked.is_none() && meta.size > WHOLE_BYTES_MAX {
            return Err(Failure::too_long(meta.size));
        }
        if u64::try_from(bytes.len()) != Ok(range.end.saturating_sub(range.start)) {
            let why = format!("got {} bytes for {range:?}", bytes.len());
            return Err(Failure::new(StoreErrorKind::Retry, why));
        }
        let wanted = match asked {
            None => 0..meta.size,
            Some(GetRange::Bounded(wanted)) => wanted,
            Some(GetRange::Offset(start)) => start..meta.size,
            Some(GetRange::Suffix(len)) => meta.size.saturating_sub(len)..meta.size,
        };
        if wanted != range {
            let why = format!("{wanted:?} is outside an object of {} bytes", meta.size);
            return Err(Failure::new(StoreErrorKind::Refused, why));
        }
        Ok(Object {
            bytes,
            etag: self.etag(meta.e_tag, meta.version, Access::Read)?,
            size: meta.size,
        })
    }

    pub(super) async fn probe_checksums(&self, key: &str) -> Result<u32, Failure> {
        match &self.checksummed {
            Some(it) => Ok(it.probe(&self.path(key)?).await),
            None => Ok(0),
        }
    }

    pub(super) async fn create(&self, key: &str, body: Bytes) -> Result<ETag, Failure> {
        let path = self.path(key)?;
        let mut options = PutOptions::from(PutMode::Create);
        if let Some(class) = self
            .storage_class
            .as_ref()
            .filter(|_| !key.starts_with(crate::store::JOURNALS))
        {
            options
                .attributes
                .insert(Attribute::StorageClass, class.clone().into());
        }
        let upload = match &self.checksummed {
            Some(it) => Box::pin(it.put(&path, &body, &options)).await,
            None => Upload::NeedsSignature,
        };
        let outcome = match upload {
            Upload::Done(outcome) => outcome,
            Upload::NeedsSignature => self.store.put_opts(&path, body.into(), options).await,
            Upload::Unconfirmed(put) => {
                // A failure is final, because a repeated create would find the object and trust it.
                return Box::pin(self.replace(key, &self.etag_of(put)?, body))
                    .await
                    .map_err(|it| Failure {
                        kind: StoreErrorKind::Refused,
                        ..it
                    });
            }
        };
        match outcome {
            Ok(put) => self.etag_of(put),
            Err(error) => {
                let failure = Failure::of(Access::Write, &error);
                Err(match failure.kind {
                    // On a create, "not found" can only refer to the bucket.
                    StoreErrorKind::NotFound => Failure {
                        kind: StoreErrorKind::Refused,
                        ..failure
                    },
                    _ => failure,
                })
            }
        }
    }

    pub(super) async fn replace(
        &self,
        key: &str,
        seen: &ETag,
        body: Bytes,
    ) -> Result<ETag, Failure> {
        let path = self.path(key)?;
        if self.checks_before_replace() {
            // Not a HEAD, whose 404 does not say that it is this key that is missing.
            self.get(key, Part::Suffix(1)).await?;
        }
        let refused = match self.put_over(&path, seen, body.clone()).await {
            Ok(put) => return self.etag_of(put),
            Err(error) => Failure::of(Access::Write, &error),
        };
        if refused.kind != StoreErrorKind::Conflict {
            return Err(refused);
        }
        // Find out whether the object is missing or has another version. If it changed meanwhile, the result was still
        // true at some point after the request.
        match self.store.head(&path).await {
            // A HEAD response has no body, so this 404 could come from a proxy. The body of a GET response says whether
            // the key is missing (protocol rule 16).
            Err(error) if Failure::of_head(&error).kind == StoreErrorKind::NotFound => {
                match self.get(key, Part::All).await {
                    Err(gone) if gone.kind == StoreErrorKind::NotFound => Err(gone),
                    _ => Err(refused),
                }
            }
            Err(_) => Err(refused),
            Ok(meta) if self.is_quoted(seen) && meta.e_tag.as_ref() == Some(&seen.0) => {
                match self.replace_by_bare_etag(&path, seen, body).await {
                    // The store rejects unquoted `ETag`s, so the original conflict stands.
                    Err(worse) if worse.kind == StoreErrorKind::Refused => Err(refused),
                    outcome => outcome,
                }
            }
            Ok(_) => Err(refused),
        }
    }

    /// Retries with an unquoted `ETag` after the store rejected its own current one. The put is still conditional. Only
    /// a success switches later requests to unquoted `ETag`s.
    async fn replace_by_bare_etag(
        &self,
        path: &Path,
        seen: &ETag,
        body: Bytes,
    ) -> Result<ETag, Failure> {
        let bare = ETag(bare(&seen.0).to_owned());
        match self.put_over(path, &bare, body).await {
            Ok(put) => {
                self.bare_etags.store(true, Ordering::Relaxed);
                self.etag_of(put)
            }
            Err(error) => Err(Failure::of(Access::Write, &error)),
        }
    }

    async fn put_over(
        &self,
        path: &Path,
        seen: &ETag,
        body: Bytes,
    ) -> object_store::Result<PutResult> {
        let seen = if self.bare_etags.load(Ordering::Relaxed) {
            bare(&seen.0)
        } else {
            &seen.0
        };
        let seen = Some(seen.to_owned());
        let version = match self.version {
            Version::ETag => UpdateVersion {
                e_tag: seen,
                version: None,
            },
            Version::Generation => UpdateVersion {
                e_tag: None,
                version: seen,
            },
        };
        let options = PutOptions::from(PutMode::Update(version));
        self.store.put_opts(path, body.into(), options).await
    }

    fn is_quoted(&self, etag: &ETag) -> bool {
        self.version == Version::ETag && bare(&etag.0) != etag.0
    }

    pub(super) async fn delete(&self, key: &str) -> Result<(), Failure> {
        let path = self.path(key)?;
        match self.store.delete(&path).await {
            Ok(()) => Ok(()),
            Err(error) => match Failure::of(Access::Write, &error) {
                gone if gone.kind == StoreErrorKind::NotFound => Ok(()),
                failure => Err(failure),
            },
        }
    }

    fn path(&self, key: &str) -> Result<Path, Failure> {
        let full = match (self.prefix.as_ref(), key) {
            ("", key) => key.to_owned(),
            (prefix, "") => prefix.to_owned(),
            (prefix, key) => format!("{prefix}/{key}"),
        };
        Path::parse(full)
            .map_err(|error| Failure::new(StoreErrorKind::Refused, format!("bad key: {error}")))
    }

    fn key(&self, path: &Path) -> Option<String> {
        let key = path.as_ref().strip_prefix(self.prefix.as_ref())?;
        Some(key.strip_prefix('/').unwrap_or(key).to_owned())
    }

    pub(super) fn enable_check_before_replace(&self) {
        self.checks_before_replace
            .store(!self.is_strict, Ordering::Relaxed);
    }

    pub(super) fn checks_before_replace(&self) -> bool {
        self.checks_before_replace.load(Ordering::Relaxed)
    }

    pub(super) fn keeps_versions(&self) -> bool {
        self.keeps_versions.load(Ordering::Relaxed)
    }

    fn etag_of(&self, put: PutResult) -> Result<ETag, Failure> {
        // With versioning off or suspended, S3 returns `null` or no version. GCS always returns a generation.
        let named = put.version.as_ref().is_some_and(|name| name != "null");
        if named && self.version == Version::ETag {
            self.keeps_versions.store(true, Ordering::Relaxed);
        }
        self.etag(put.e_tag, put.version, Access::Write)
    }

    fn etag(
        &self,
        etag: Option<String>,
        version: Option<String>,
        access: Access,
    ) -> Result<ETag, Failure> {
        let name = match self.version {
            Version::ETag => etag,
            Version::Generation => version,
        };
        let kind = match access {
            Access::Read => StoreErrorKind::Unsupported,
            // The write succeeded, but the caller must read the object to learn its version.
            Access::Write => StoreErrorKind::Unknown,
        };
        name.filter(|name| !name.is_empty())
            .map(ETag)
            .ok_or_else(|| Failure::new(kind, "the store returned no ETag for the object"))
    }
}

impl Failure {
    /// Classifies the error of a HEAD request, whose response has no body to explain a 404.
    fn of_head(error: &object_store::Error) -> Self {
        let failure = Self::of(Access::Read, error);
        match error {
            object_store::Error::NotFound { .. } => Self {
                kind: StoreErrorKind::NotFound,
                ..failure
            },
            _ => failure,
        }
    }
}

struct Answer {
    meta: ObjectMeta,
    range: std::ops::Range<u64>,
    bytes: Bytes,
}

fn suffix_refused(error: &object_store::Error) -> bool {
    http_status(error) == Some(416)
        || matches!(error, object_store::Error::NotSupported { .. })
        // Amazon S3 answers 200 for an empty object. A store that ignores ranges still fails the bounded request.
        || super::failure::words_of(error).contains("non-partial response")
        // MinIO's Content-Range for an empty object.
        || super::failure::words_of(error).contains("bytes 0--1/0")
        // The in-memory store has its own error for this.
        || matches!(error, object_store::Error::Generic { store: "InMemory", .. })
}

fn bare(etag: &str) -> &str {
    etag.strip_prefix('"')
        .and_then(|etag| etag.strip_suffix('"'))
        .unwrap_or(etag)
}
