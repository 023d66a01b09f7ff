//! Wraps the store to record each request's kind, outcome, latency and volume. Responses pass through unchanged, but a
//! read-only handle refuses writes.

use std::rc::Rc;

use bytes::Bytes;
use world::meter::store::{Done, Kind, Outcome, StoreMeter};
use world::store::Part;
use world::{ETag, Listed, Object, Store, StoreError, StoreErrorKind, World};

use crate::format::name::VOLUMES;

/// A store with request metrics. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Metered<W: World> {
    world: W,
    store: W::Store,
    meter: Rc<StoreMeter>,
    throttled_until: Rc<std::cell::Cell<world::Instant>>,
    is_read_only: bool,
}

/// One request.
#[derive(Clone, Copy, Debug)]
struct Asked<'a> {
    kind: Kind,
    key: &'a str,
    sent_bytes: usize,
}

fn asked(kind: Kind, key: &str, sent_bytes: usize) -> Asked<'_> {
    Asked {
        kind,
        key,
        sent_bytes,
    }
}

impl<W: World> Metered<W> {
    pub fn new(world: W, store: W::Store) -> Self {
        Self {
            world,
            store,
            meter: Rc::default(),
            throttled_until: Rc::default(),
            is_read_only: false,
        }
    }

    /// No write may reach a store whose preconditions were not probed.
    pub(crate) fn read_only(self) -> Self {
        Self {
            is_read_only: true,
            ..self
        }
    }

    pub(crate) fn is_read_only(&self) -> bool {
        self.is_read_only
    }

    fn check_writable(&self, operation: &'static str, key: &str) -> Result<(), StoreError> {
        match self.is_read_only {
            false => Ok(()),
            true => Err(StoreError {
                operation,
                key: key.to_owned(),
                kind: StoreErrorKind::Refused,
                message: "the store is open read-only; use credentials that may write".to_owned(),
                retry_after: None,
            }),
        }
    }

    /// The end of the last pause that the store asked for by throttling a request.
    pub fn throttled_until(&self) -> world::Instant {
        self.throttled_until.get()
    }

    pub fn meter(&self) -> &StoreMeter {
        &self.meter
    }

    async fn count<T>(
        &self,
        asked: Asked<'_>,
        request: impl Future<Output = Result<T, StoreError>>,
        received_bytes: impl FnOnce(&T) -> usize,
    ) -> Result<T, StoreError> {
        let call = self.meter.call(asked.kind, volume_of(asked.key));
        let started = self.world.now();
        let answer = request.await;
        if let Some(error) = answer.as_ref().err().filter(|it| it.is_throttling()) {
            self.throttled_until
                .update(|it| it.max(self.world.now() + error.retry_after.unwrap_or_default()));
        }
        let (outcome, sent, received) = match &answer {
            Ok(found) => (Outcome::Ok, asked.sent_bytes, received_bytes(found)),
            Err(error) => (Outcome::Error(error.kind), 0, 0),
        };
        let bytes = |count| u64::try_from(count).expect("usize fits u64");
        call.ends(Done {
            outcome,
            took: self.world.now() - started,
            sent_bytes: bytes(sent),
            received_bytes: bytes(received),
        });
        answer
    }
}

impl<W: World> Store for Metered<W> {
    async fn get(&self, key: &str, part: Part) -> Result<Object, StoreError> {
        let request = self.store.get(key, part);
        let len = |object: &Object| object.bytes.len();
        self.count(asked(Kind::Get, key, 0), request, len).await
    }

    async fn create(&self, key: &str, body: Bytes) -> Result<ETag, StoreError> {
        self.check_writable("create", key)?;
        let len = body.len();
        let request = self.store.create(key, body);
        let asked = asked(Kind::Create, key, len);
        self.count(asked, request, |_| 0).await
    }

    async fn replace(&self, key: &str, seen: &ETag, body: Bytes) -> Result<ETag, StoreError> {
        self.check_writable("replace", key)?;
        let len = body.len();
        let request = self.store.replace(key, seen, body);
        let asked = asked(Kind::Replace, key, len);
        self.count(asked, request, |_| 0).await
    }

    async fn list(
        &self,
        prefix: &str,
        after: Option<&str>,
        count_max: usize,
    ) -> Result<Vec<Listed>, StoreError> {
        let request = self.store.list(prefix, after, count_max);
        let asked = asked(Kind::List, prefix, 0);
        self.count(asked, request, |_| 0).await
    }

    async fn delete(&self, key: &str) -> Result<(), StoreError> {
        self.check_writable("delete", key)?;
        let request = self.store.delete(key);
        let asked = asked(Kind::Delete, key, 0);
        self.count(asked, request, |()| 0).await
    }

    async fn probe_checksums(&self, key: &str) -> u32 {
        let started = self.world.now();
        let requests = self.store.probe_checksums(key).await;
        for _ in 0..requests {
            // A rejection is an expected result of the probe.
            self.meter.call(Kind::Replace, None).ends(Done {
                outcome: Outcome::Ok,
                took: (self.world.now() - started) / requests,
                sent_bytes: 0,
                received_bytes: 0,
            });
        }
        requests
    }

    fn enable_check_before_replace(&self) {
        self.store.enable_check_before_replace();
    }

    fn checks_before_replace(&self) -> bool {
        self.store.checks_before_replace()
    }

    fn keeps_versions(&self) -> bool {
        self.store.keeps_versions()
    }
}

/// The volume that owns an object, or `None` for prefix-level objects.
fn volume_of(key: &str) -> Option<&str> {
    let (name, _) = key.strip_prefix(VOLUMES)?.split_once('/')?;
    Some(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_object_belongs_to_the_volume_that_its_key_names() {
        assert_eq!(volume_of("nbd/vm-a/root"), Some("vm-a"));
        assert_eq!(volume_of("nbd/vm-a/seg/1-2"), Some("vm-a"));
        assert_eq!(volume_of("nbd/vm-a/"), Some("vm-a"));
        for other in ["keyring", "nbd/", "probe/00", "nbd/vm-a"] {
            assert_eq!(volume_of(other), None, "{other}");
        }
    }
}
