//! The calls about one export.

use hyper::Method;

use crate::types::*;
use crate::{Call, escaped};

/// An export, by its name.
#[derive(Clone, Copy, Debug)]
pub struct Export<'a>(&'a str);

/// How far a change reaches if the export is in a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Scope {
    Group,
    /// Only this export.
    Member,
}

/// What happens if the export's Ceph journal cannot be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum IfJournalLost {
    Refuse,
    /// The flushed writes in the journal are lost.
    Continue,
}

impl<'a> Export<'a> {
    pub fn named(name: &'a str) -> Self {
        Self(name)
    }

    pub fn get(self) -> Call<ExportDocument> {
        self.call(Method::GET, "")
    }

    /// Creates or grows the export, or sets its rate limits.
    pub fn put(self, wanted: &PutDocument) -> Call<ExportDocument> {
        self.call(Method::PUT, "").with(wanted)
    }

    /// Creates or grows the export.
    pub fn set_size(self, size_gb: f64) -> Call<ExportDocument> {
        self.put(&PutDocument {
            size_gb: Some(size_gb),
            limits: None,
        })
    }

    /// Drains the export and drops it from the cache. The volume stays in the store, whatever `how.purge` says.
    pub fn delete(self, how: &DeleteQuery) -> Call<ExportDocument> {
        self.call(Method::DELETE, "")
            .flag("accept_loss", how.accept_loss)
            .query("request_id", how.request_id.as_ref())
            .query("volume", how.volume.as_ref())
    }

    /// Also deletes the volume from the store.
    pub fn purge(self, how: &DeleteQuery) -> Call<OperationDocument> {
        self.delete(how).flag("purge", true).returning()
    }

    /// Publishes every acknowledged write, and stores the boot object and the hot set.
    pub fn drain(self) -> Call<ExportDocument> {
        self.call(Method::POST, "/drain")
    }

    pub fn drain_without_boot_object(self) -> Call<ExportDocument> {
        self.drain().query("boot", Some(false))
    }

    /// Drains and releases the export, and keeps its data in the cache.
    pub fn detach(self) -> Call<ExportDocument> {
        self.call(Method::POST, "/detach")
    }

    /// The export builds no boot object until it is opened again.
    pub fn discard_working_set(self) -> Call<ExportDocument> {
        self.call(Method::DELETE, "/working-set")
    }

    /// Releases the volume whichever node has it, and invalidates the devices that are attached to it.
    pub fn fence(self, expected_epoch: u64) -> Call<ExportDocument> {
        self.call(Method::POST, "/fence")
            .with(&FenceDocument::new(expected_epoch))
    }

    /// Reads the root from the store.
    pub fn root(self) -> Call<RootDocument> {
        self.call(Method::GET, "/root")
    }

    /// The page of changes since `base` that starts at an offset. Both names may be `EXPORT@SNAPSHOT`.
    pub fn diff(self, base: Option<&str>, from: u64) -> Call<DiffDocument> {
        self.call(Method::GET, "/diff")
            .query("base", base)
            .query("from", Some(from))
    }

    pub fn prepare(self, wanted: &PrepareDocument) -> Call<ExportDocument> {
        self.call(Method::POST, "/prepare").with(wanted)
    }

    pub fn warm(self, wanted: &WarmUpDocument) -> Call<ExportDocument> {
        self.call(Method::POST, "/warm").with(wanted)
    }

    pub fn promote(
        self,
        wanted: &PromoteDocument,
        scope: Scope,
        journal: IfJournalLost,
    ) -> Call<ExportDocument> {
        self.call(Method::POST, "/promote")
            .flag("member", scope == Scope::Member)
            .flag("without_journal", journal == IfJournalLost::Continue)
            .with(wanted)
    }

    pub fn accept_loss(self, kept_seq: u64, journal: IfJournalLost) -> Call<ExportDocument> {
        self.call(Method::POST, "/accept-loss")
            .flag("without_journal", journal == IfJournalLost::Continue)
            .with(&AcceptLossDocument { kept_seq })
    }

    /// Checks in the store that this node owns the volume at this generation. A conflict means that it does not.
    pub fn confirm(self, generation: u64) -> Call<ConfirmDocument> {
        self.call(Method::POST, "/confirm")
            .with(&ConfirmDocument { generation })
    }

    /// Lets the VM of an older generation connect.
    pub fn admit_guest(self, generation: u64, guest_generation: u64) -> Call<GuestDocument> {
        self.call(Method::POST, "/guest").with(&GuestDocument {
            generation,
            guest_generation,
        })
    }

    /// Samples how much of the export is cached. The name may also be `EXPORT@SNAPSHOT`.
    pub fn cached(self) -> Call<CachedDocument> {
        self.call(Method::GET, "/cache")
    }

    /// Uploads the data of these missing or damaged objects again, as far as the cache has it.
    pub fn heal(self, objects: &[String]) -> Call<HealedDocument> {
        let objects = objects.iter().cloned().collect();
        self.call(Method::POST, "/heal")
            .with(&HealDocument { objects })
    }

    /// Copies data from the ancestors that a fork refers to least, until at most this many remain.
    pub fn flatten(self, ancestors: usize) -> Call<FlattenDocument> {
        self.call(Method::POST, "/flatten")
            .with(&FlattenDocument { ancestors })
    }

    pub fn set_cached_whole(self, whole: bool) -> Call<CacheSetting> {
        self.call(Method::PUT, "/cache")
            .with(&CacheSetting { whole })
    }

    pub fn space(self) -> Call<SpaceDocument> {
        self.call(Method::GET, "/space")
    }

    pub fn durability(self) -> Call<DurabilityStatus> {
        self.call(Method::GET, "/durability")
    }

    pub fn set_durability(self, durability: DurabilityLevel) -> Call<DurabilityStatus> {
        self.call(Method::PUT, "/durability")
            .with(&SetDurability { durability })
    }

    pub fn renew_data_key(self, wanted: &RenewDataDocument) -> Call<DataKeyDocument> {
        self.call(Method::POST, "/renew-data").with(wanted)
    }

    /// Makes exactly these exports publish together with this one.
    pub fn regroup(self, with: Vec<String>, name: Option<String>) -> Call<RegroupedDocument> {
        self.call(Method::PUT, "/group")
            .with(&RegroupDocument { with, name })
    }

    /// Oldest first.
    pub fn snapshots(self) -> Call<Vec<SnapshotDocument>> {
        self.call(Method::GET, "/snapshots")
    }

    pub fn snapshot(self, name: &str) -> Call<SnapshotDocument> {
        self.call(Method::GET, &format!("/snapshots/{}", escaped(name)))
    }

    pub fn take_snapshot(
        self,
        wanted: &TakeSnapshotDocument,
        scope: Scope,
    ) -> Call<SnapshotDocument> {
        self.call(Method::POST, "/snapshots")
            .flag("member", scope == Scope::Member)
            .with(wanted)
    }

    pub fn delete_snapshot(self, name: &str, scope: Scope) -> Call<SnapshotDocument> {
        self.call(Method::DELETE, &format!("/snapshots/{}", escaped(name)))
            .flag("member", scope == Scope::Member)
    }

    /// The response lists the deleted snapshots.
    pub fn prune_snapshots(self, how: PruneQuery) -> Call<Vec<SnapshotDocument>> {
        self.call(Method::DELETE, "/snapshots")
            .query("keep", how.keep)
            .query("older_than_s", how.older_than_s)
            .flag("named", how.named)
    }

    pub fn restore(self, wanted: &RestoreDocument) -> Call<ExportDocument> {
        self.call(Method::POST, "/restore").with(wanted)
    }

    pub fn fork(self, wanted: &MakeForkDocument) -> Call<ForkDocument> {
        self.call(Method::POST, "/fork").with(wanted)
    }

    /// The first page of the export's descendants, or the page after this ID.
    pub fn forks(self, after: Option<&str>) -> Call<Vec<ForkedDocument>> {
        self.call(Method::GET, "/forks").query("after", after)
    }

    fn call<T>(self, method: Method, rest: &str) -> Call<T> {
        Call::new(method, format!("/api/exports/{}{rest}", escaped(self.0)))
    }
}
