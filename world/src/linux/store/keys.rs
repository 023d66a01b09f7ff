//! Periodically reloads S3 credentials, so that they can be rotated without a restart. A role's credentials last only
//! hours.
//!
//! Guarantees:
//! - A request is signed with credentials that are at most [`LOOK_EVERY`] old, plus the duration of one reload. If a
//!   reload fails, for example while a file is being replaced, the last valid credentials stay in use.
//! - One request performs the reload, on a blocking thread. The others use the current credentials meanwhile.
//!
//! Credentials that span several files may be read in the middle of a rotation. The store then rejects requests until
//! the next reload, and callers retry for longer than that.
//!
//! Deliberately absent: watching the files. Polling is cheap compared with the requests, and also detects changed
//! mounts and symlinks.

use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use object_store::CredentialProvider;
use object_store::aws::AwsCredential;

use super::StoreConfig;
use crate::Instant;
use crate::linux::shard;
use crate::sync::watch;

/// Interval between reloads.
const LOOK_EVERY: Duration = Duration::from_secs(5);
/// Timeout of one reload.
const LOOK_MAX: Duration = Duration::from_secs(2);

/// S3 credentials.
#[derive(Clone, PartialEq, Eq)]
pub struct StoreKeys {
    pub access_key_id: String,
    pub secret_access_key: String,
    pub session_token: Option<String>,
}

impl fmt::Debug for StoreKeys {
    /// Omits the secrets.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StoreKeys")
            .field("access_key_id", &self.access_key_id)
            .finish_non_exhaustive()
    }
}

/// Reads the current credentials. May block. An error says what is wrong and how to fix it.
pub type ReadKeys = Arc<dyn Fn() -> Result<StoreKeys, String> + Send + Sync>;

/// A credential provider that reloads periodically.
pub(super) struct RenewedKeys {
    read: ReadKeys,
    known: watch::Sender<Known>,
    /// When the next reload is due, in nanoseconds of the shards' monotonic clock.
    due: AtomicU64,
    /// A reload is in progress. Only one may run, because on a hung mount each would occupy a blocking thread.
    looks: Arc<AtomicBool>,
}

/// Guard that marks a reload as in progress until it is dropped.
struct Look(Arc<AtomicBool>);

impl Look {
    fn begin(looks: &Arc<AtomicBool>) -> Self {
        looks.store(true, Ordering::Relaxed);
        Self(Arc::clone(looks))
    }
}

impl Drop for Look {
    fn drop(&mut self) {
        self.0.store(false, Ordering::Relaxed);
    }
}

/// The last valid credentials, and the outcome of the last reload.
struct Known {
    keys: Arc<AwsCredential>,
    /// The last reload's error, which has already been logged.
    trouble: Option<String>,
}

impl RenewedKeys {
    /// `None` if the credentials are fixed.
    pub(super) fn of(config: &StoreConfig) -> Option<Self> {
        let read = config.read_keys.clone()?;
        let first = StoreKeys {
            access_key_id: config.access_key_id.clone()?,
            secret_access_key: config.secret_access_key.clone()?,
            session_token: config.session_token.clone(),
        };
        Some(Self::new(first, read, shard::now()))
    }

    /// `first` must have been read just now.
    fn new(first: StoreKeys, read: ReadKeys, now: Instant) -> Self {
        let (known, _) = watch::channel(Known {
            keys: Arc::new(credential(first)),
            trouble: None,
        });
        Self {
            read,
            known,
            looks: Arc::default(),
            due: AtomicU64::new((now + LOOK_EVERY).as_nanos()),
        }
    }

    /// The credentials to sign with. Reloads them first if that is due.
    #[expect(
        clippy::disallowed_methods,
        reason = "edge: the library's own runtime waits"
    )]
    async fn at(&self, now: Instant) -> Arc<AwsCredential> {
        if self.takes_a_look(now) {
            let (read, look) = (Arc::clone(&self.read), Look::begin(&self.looks));
            let looking = tokio::task::spawn_blocking(move || {
                let _look = look;
                read()
            });
            // A hung mount must not block one request after another.
            let found = match tokio::time::timeout(LOOK_MAX, looking).await {
                Ok(Ok(found)) => found,
                Ok(Err(error)) => Err(format!("reading them was interrupted: {error}")),
                Err(_) => Err(format!(
                    "reading them took more than {} s",
                    LOOK_MAX.as_secs()
                )),
            };
            self.take_over(found);
        }
        Arc::clone(&self.known.borrow().keys)
    }

    /// Claims the next reload, if it is due and no other request has claimed it.
    fn takes_a_look(&self, now: Instant) -> bool {
        let due = self.due.load(Ordering::Relaxed);
        if now.as_nanos() < due || self.looks.load(Ordering::Relaxed) {
            return false;
        }
        let (next, order) = ((now + LOOK_EVERY).as_nanos(), Ordering::Relaxed);
        let taken = self.due.compare_exchange(due, next, order, order);
        taken.is_ok()
    }

    fn take_over(&self, found: Result<StoreKeys, String>) {
        let found = found.and_then(super::validate::keys);
        self.known.send_modify(|known| match found {
            Ok(keys) => {
                let keys = credential(keys);
                if known.trouble.take().is_some() {
                    tracing::info!("store credentials are readable again");
                }
                if *known.keys != keys {
                    tracing::info!("store credentials were renewed");
                    known.keys = Arc::new(keys);
                }
            }
            Err(trouble) => {
                if known.trouble.as_ref() != Some(&trouble) {
                    tracing::error!(trouble, "cannot reload store credentials; using the last valid ones until a reload succeeds (docs/runbooks/store-unavailable.md)");
                }
                known.trouble = Some(trouble);
            }
        });
    }
}

pub(super) fn credential(keys: StoreKeys) -> AwsCredential {
    AwsCredential {
        key_id: keys.access_key_id,
        secret_key: keys.secret_access_key,
        token: keys.session_token,
    }
}

impl CredentialProvider for RenewedKeys {
    type Credential = AwsCredential;

    /// The expansion of `async_trait`, written by hand to avoid the dependency.
    fn get_credential<'a, 'b>(
        &'a self,
    ) -> Pin<Box<dyn Future<Output = object_store::Result<Arc<AwsCredential>>> + Send + 'b>>
    where
        'a: 'b,
        Self: 'b,
    {
        Box::pin(async move { Ok(self.at(shard::now()).await) })
    }
}

impl fmt::Debug for RenewedKeys {
    /// Omits the secrets.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RenewedKeys").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys(secret: &str) -> StoreKeys {
        StoreKeys {
            access_key_id: "AK".to_owned(),
            secret_access_key: secret.to_owned(),
            session_token: Some(format!("token of {secret}")),
        }
    }

    fn at(seconds: u64) -> Instant {
        Instant::default() + Duration::from_secs(seconds)
    }

    #[test]
    #[expect(
        clippy::disallowed_methods,
        reason = "whoever renews keys is another process"
    )]
    fn renewed_keys_are_used_soon_and_while_none_can_be_read_the_last_good_ones() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("secret");
        std::fs::write(&path, "one").expect("written");
        let reads = Arc::new(AtomicU64::new(0));
        let read: ReadKeys = {
            let (path, reads) = (path.clone(), Arc::clone(&reads));
            Arc::new(move || {
                reads.fetch_add(1, Ordering::Relaxed);
                let secret = std::fs::read_to_string(&path);
                let secret = secret.map_err(|error| format!("{}: {error}", path.display()))?;
                Ok(keys(&secret))
            })
        };
        let renewed = RenewedKeys::new(keys("one"), read, at(0));
        let edge = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .build();
        let edge = edge.expect("a runtime");
        let used = |seconds| {
            let used = edge.block_on(renewed.at(at(seconds)));
            assert_eq!(
                used.token,
                Some(format!("token of {}", used.secret_key)),
                "they belong together"
            );
            used.secret_key.clone()
        };
        let trouble = || renewed.known.borrow().trouble.clone();

        std::fs::write(&path, "two").expect("written");
        assert_eq!(used(4), "one", "no look is due");
        assert_eq!(reads.load(Ordering::Relaxed), 0);
        assert_eq!(used(5), "two");
        assert_eq!(used(6), "two");
        assert_eq!(reads.load(Ordering::Relaxed), 1);

        std::fs::remove_file(&path).expect("removed");
        assert_eq!(used(10), "two", "the last good ones");
        let said = trouble().expect("it is known");
        assert!(said.contains(&*path.to_string_lossy()), "{said}");
        std::fs::write(&path, "three").expect("written");
        assert_eq!(used(14), "two");
        assert_eq!(used(15), "three");
        assert_eq!(trouble(), None);
    }

    #[test]
    fn keys_are_in_no_debug_text() {
        let read: ReadKeys = Arc::new(|| Ok(keys("hidden")));
        let renewed = RenewedKeys::new(keys("hidden"), read, at(0));
        let mut config = StoreConfig::new("s3://bucket");
        config.secret_access_key = Some("hidden".to_owned());
        let shown = format!("{renewed:?} {:?} {config:?}", keys("hidden"));
        assert!(!shown.contains("hidden"), "{shown}");
    }
}
