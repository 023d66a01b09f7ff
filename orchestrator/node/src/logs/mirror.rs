//! Copies a node's journals to one GlideFS volume, so that they outlive the node.
//!
//! The volume starts with a table of headers, followed by a slot for each one's body. GlideFS packs the writes of all VMs
//! into the same objects, and encrypts them like any disk. It publishes a prefix of the writes, and each header is
//! written after its body and cleared before its slot is reused. So no header ever points at another VM's output.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::io;
use std::time::Duration;

use blixard_api::logs::Log;
use blixard_api::model::{DiskSpec, Generation, Name, NodeId};
use blixard_api::operations::state_volume;
use glidefs_doors::stream::Reader;
use orchestrator_cluster::raft::Cluster;
use orchestrator_cluster::trigger::Trigger;
use orchestrator_runtime::clock::now_ms;
use orchestrator_state::State;
use tokio::sync::Semaphore;

use super::journal::Journals;
use super::records::{BODY_BYTES_MAX, HEADER_BYTES, Header, JOURNALS_MAX};
use super::{Logs, RETENTION_MS, Selection};
use crate::storage::{GlideFs, Storage as _};

const INTERVAL: Duration = Duration::from_secs(5);
const TABLE_BYTES: u64 = (JOURNALS_MAX * HEADER_BYTES) as u64;
const VOLUME_GB: f64 = 9.0;
const SECTOR_BYTES: u64 = 512;
/// Of one pass. The remaining journals follow in the next.
const PASS_BYTES_MAX: u64 = 64 << 20;

/// A node reads one mirror at a time, through a fork with a fixed name.
static READING: Semaphore = Semaphore::const_new(1);

/// The header in each slot.
type Table = Vec<Option<Header>>;
/// An offset, a length, and the data. Without data, the range is zeroed.
type Write = (u64, u32, Option<Vec<u8>>);
type Result<T> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

/// A drill and a fenced cluster must not write to the volumes of the cluster that they came from.
fn volume(state: &State, suffix: &str, node: NodeId) -> Option<Name> {
    let id = state
        .automation
        .cluster_id
        .as_ref()
        .filter(|_| !state.is_drill() && !state.automation.is_fenced)?;
    Some(state_volume(id, &format!(".{suffix}-{node}")))
}

fn generation(cluster: &Cluster) -> Generation {
    Generation(cluster.known().look(|state| state.revision))
}

/// Makes no request while the journals are unchanged. Never returns.
pub async fn run(logs: &Logs, cluster: &Cluster, disks: &GlideFs) {
    let (mut table, mut was_failing, mut purged) = (None, false, BTreeSet::new());
    let mut trigger = Trigger::slow(cluster, "log copies", INTERVAL);
    loop {
        trigger.next().await;
        purge_removed(cluster, disks, &mut purged).await;
        let Some(name) = cluster
            .known()
            .look(|state| volume(state, "logs", cluster.me))
        else {
            continue;
        };
        if table.is_none() && logs.with(|it| it.headers.is_empty()).await {
            continue;
        }
        let copied = copy(logs, disks, &name, generation(cluster), table.take()).await;
        if let (false, Err(error)) = (
            std::mem::replace(&mut was_failing, copied.is_err()),
            &copied,
        ) {
            tracing::warn!(%error, "cannot copy the logs of VMs to the store; retrying");
        }
        table = copied.ok();
    }
}

/// Without `table`, opens the volume and reads its table first.
async fn copy(
    logs: &Logs,
    disks: &GlideFs,
    name: &Name,
    generation: Generation,
    table: Option<Table>,
) -> Result<Table> {
    let mut table = match table {
        Some(table) => table,
        None => {
            open(disks, name, None, generation).await?;
            let source = disks.source(name);
            tokio::task::spawn_blocking(move || read_table(&mut Reader::open(&source)?)).await??
        }
    };
    let planned = logs.with(move |it| Some(plan(it, &mut table).map(|writes| (table, writes))));
    let (table, writes) = planned.await.ok_or("the daemon is stopping")??;
    if !writes.is_empty() {
        disks
            .patch(name, Box::new(writes.into_iter().map(Ok)))
            .await?;
    }
    Ok(table)
}

async fn open(
    disks: &GlideFs,
    name: &Name,
    from: Option<&Name>,
    generation: Generation,
) -> Result<()> {
    disks
        .make(&DiskSpec {
            name: name.clone(),
            size_gb: VOLUME_GB,
            from: from.map(Name::to_string),
            limits: None,
        })
        .await?;
    match disks.open(name, generation).await {
        // The journals still have whatever the cache could not publish.
        Err(error) if error.is_final => {
            disks.drop_stranded(name).await?;
            disks.open(name, generation).await?
        }
        opened => opened?,
    };
    Ok(())
}

fn read_table(reader: &mut Reader) -> Result<Table> {
    let bytes = reader.read(0, TABLE_BYTES.try_into()?)?;
    Ok(bytes.chunks(HEADER_BYTES).map(Header::decode).collect())
}

fn header_at(slot: usize) -> u64 {
    (slot * HEADER_BYTES) as u64
}

fn body_at(slot: usize) -> u64 {
    TABLE_BYTES + slot as u64 * BODY_BYTES_MAX
}

fn write(offset: u64, len: u64, data: Option<Vec<u8>>) -> Write {
    let len = u32::try_from(len.next_multiple_of(SECTOR_BYTES)).expect("at most a slot");
    let padded = data.map(|mut it| {
        it.resize(len as usize, 0);
        it
    });
    (offset, len, padded)
}

/// The writes that bring the volume up to date. Changes `table` to match.
fn plan(journals: &Journals, table: &mut Table) -> io::Result<Vec<Write>> {
    let (mut writes, mut slots, mut bytes) = (Vec::new(), BTreeMap::new(), 0);
    for (slot, entry) in table.iter_mut().enumerate() {
        let is_obsolete = |old: &mut Header| {
            journals
                .headers
                .get(&old.id)
                .is_none_or(|it| it.epoch != old.epoch || it.len < old.len)
        };
        if entry.take_if(is_obsolete).is_some() {
            writes.push(write(header_at(slot), HEADER_BYTES as u64, None));
            writes.push(write(body_at(slot), BODY_BYTES_MAX, None));
        }
        slots.extend(entry.as_ref().map(|it| (it.id.clone(), slot)));
    }
    let mut changed = Vec::from_iter(journals.headers.values().filter_map(|header| {
        let old = slots.get(&header.id).and_then(|it| table[*it].as_ref());
        (old != Some(header)).then(|| (old.map_or((0, 0), |it| (it.last_ms, it.len)), header))
    }));
    // The stalest first, so that noisy VMs cannot starve the others.
    changed.sort_by_key(|it| it.0);
    for ((_, copied), header) in changed {
        let slot = slots
            .get(&header.id)
            .copied()
            .or_else(|| table.iter().position(Option::is_none));
        let Some(slot) = slot.filter(|_| bytes < PASS_BYTES_MAX) else {
            break;
        };
        if header.len > copied {
            let start = copied - copied % SECTOR_BYTES;
            writes.push(write(
                body_at(slot) + start,
                header.len - start,
                Some(journals.body(&header.id, start, header.len)?),
            ));
            bytes += header.len - start;
        }
        writes.push(write(
            header_at(slot),
            HEADER_BYTES as u64,
            Some(header.encode()),
        ));
        table[slot] = Some(header.clone());
    }
    Ok(writes)
}

/// Queries what a lost or removed node has published. The fork leaves that node the owner of its volume.
///
/// A caller that gives up leaves the queue. A read that has begun continues, so that its fork is purged.
pub async fn read(
    cluster: &Cluster,
    disks: &GlideFs,
    node: NodeId,
    selection: Selection,
) -> Result<Log> {
    let (turn, cluster, disks) = (READING.acquire().await, cluster.clone(), disks.clone());
    let read = tokio::spawn(async move {
        let _turn = turn;
        Box::pin(read_fork(&cluster, &disks, node, selection)).await
    });
    read.await?
}

async fn read_fork(
    cluster: &Cluster,
    disks: &GlideFs,
    node: NodeId,
    selection: Selection,
) -> Result<Log> {
    let names = cluster
        .known()
        .look(|state| volume(state, "logs", node).zip(volume(state, "reader", cluster.me)));
    let Some((name, fork)) = names else {
        return Ok(Log::default());
    };

    if disks.find(&name).await?.is_none() {
        return Ok(Log::default());
    }
    // A crash may have left the last fork.
    if disks.find(&fork).await?.is_some() {
        disks.delete(&fork, generation(cluster)).await?;
    }
    open(disks, &fork, Some(&name), generation(cluster)).await?;
    let source = disks.source(&fork);
    let log = tokio::task::spawn_blocking(move || {
        let mut reader = Reader::open(&source)?;
        let table = read_table(&mut reader)?;
        let headers = table
            .iter()
            .enumerate()
            .filter_map(|(slot, it)| Some((slot, it.as_ref()?)));
        let body = |slot, header: &Header| {
            let (offset, len, _) = write(body_at(slot), header.len, None);
            Ok(reader
                .read(offset, len)?
                .iter()
                .copied()
                .take(header.len.try_into().unwrap_or(0))
                .collect())
        };
        Ok(selection.read(headers, body, now_ms()))
    });
    let log = log.await?;
    disks.take_back(&fork).await?;
    log
}

async fn purge_removed(cluster: &Cluster, disks: &GlideFs, purged: &mut BTreeSet<Name>) {
    let due = cluster.known().look(|state| {
        let expired = state
            .removed_nodes()
            .iter()
            .filter(|it| now_ms() >= it.1 + RETENTION_MS);
        let names =
            expired.flat_map(|(node, _)| ["reader", "logs"].map(|it| volume(state, it, *node)));
        names.flatten().find(|it| !purged.contains(it))
    });
    if let Some(name) = due.filter(|_| cluster.is_steward()) {
        let is_gone = match disks.find(&name).await {
            Ok(Some(_)) => disks.delete(&name, generation(cluster)).await.is_ok(),
            found => found.is_ok(),
        };
        purged.extend(is_gone.then_some(name));
    }
}

#[cfg(test)]
mod tests {
    use super::super::journal::tests::{Host, name};
    use super::*;

    /// Applies the writes to a volume of two slots. After each one, every header must describe its own VM's output.
    fn apply(volume: &mut [u8], writes: Vec<Write>) {
        for (offset, len, data) in writes {
            volume[usize::try_from(offset).unwrap()..][..len as usize]
                .copy_from_slice(&data.unwrap_or_else(|| vec![0; len as usize]));
            for (slot, header) in volume
                .chunks(HEADER_BYTES)
                .take(2)
                .enumerate()
                .filter_map(|(slot, it)| Some((slot, Header::decode(it)?)))
            {
                let body = &volume[usize::try_from(body_at(slot)).unwrap()..]
                    [..usize::try_from(header.len).unwrap()];
                assert!(body.ends_with(format!("from {}\n", header.id.0).as_bytes()));
            }
        }
    }

    #[test]
    fn a_cut_after_any_write_shows_each_vm_only_its_own_output() {
        let (mut host, mut table) = (Host::new(), vec![None, None]);
        let mut volume = vec![0; usize::try_from(body_at(2)).unwrap()];
        for (vm, repeats) in [("a", 1), ("a", 100), ("b", 1), ("c", 2)] {
            if vm == "c" {
                host.journals.expire(&[(name("a"), 1)], 0);
                host.journals.expire(&[], RETENTION_MS);
            }
            host.print(vm, 1, &format!("from {vm}\n").repeat(repeats));
            let writes = plan(&host.journals, &mut table).unwrap();
            assert!(!writes.is_empty());
            apply(&mut volume, writes);
            assert!(
                plan(&host.journals, &mut table).unwrap().is_empty(),
                "a quiet VM causes no write"
            );
        }
        assert_eq!(
            Vec::from_iter(table.iter().flatten().map(|it| it.id.0.as_str())),
            ["c", "b"]
        );
    }
}
