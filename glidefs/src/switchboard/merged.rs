//! Merges the responses of several shards into one. Pure.

use std::collections::BTreeMap;

use world::meter::store::StoreUse;

use super::OPERATION_ID_SEPARATOR;
use crate::control::{
    CacheDocument, ExportDocument, ExportMeters, MetersDocument, OperationDocument, OperationState,
    ServerDocument,
};

/// Lists each name once, in order. Another shard's log may still have old data of an export, so prefer the shard where
/// it is open, then the one with the newest data.
pub(super) fn exports(of_each: Vec<Vec<ExportDocument>>) -> Vec<ExportDocument> {
    let mut found: BTreeMap<String, ExportDocument> = BTreeMap::new();
    for export in of_each.into_iter().flatten() {
        let before = found.get(&export.name);
        if before.is_none_or(|before| rank(before) < rank(&export)) {
            found.insert(export.name.clone(), export);
        }
    }
    found.into_values().collect()
}

fn rank(export: &ExportDocument) -> (bool, bool, u64) {
    let is_open = export.role != "closed";
    (is_open, export.dirty_bytes > 0, export.last_seq)
}

pub(super) fn servers(of_each: Vec<ServerDocument>) -> ServerDocument {
    let mut all = of_each.into_iter();
    let first = all.next().expect("a server has a shard");
    all.fold(first, |sum, next| ServerDocument {
        version: sum.version,
        cache_id: format!("{}, {}", sum.cache_id, next.cache_id),
        cache_bytes: sum.cache_bytes + next.cache_bytes,
        cache_used_bytes: sum.cache_used_bytes + next.cache_used_bytes,
        dirty_bytes: sum.dirty_bytes + next.dirty_bytes,
        exports: sum.exports + next.exports,
        clients: sum.clients + next.clients,
        stopped: sum.stopped.or(next.stopped),
        forgotten: sum.forgotten || next.forgotten,
    })
}

pub(super) fn meters(of_each: Vec<MetersDocument>) -> MetersDocument {
    let mut servers_said = Vec::new();
    let (mut cache, mut store) = (CacheDocument::default(), StoreUse::default());
    let mut exports: BTreeMap<String, ExportMeters> = BTreeMap::new();
    let (mut at_ms, mut exports_left_out) = (0, 0);
    for said in of_each {
        at_ms = said.at_ms.max(at_ms);
        exports_left_out += said.exports_left_out;
        servers_said.push(said.server);
        cache = caches(cache, &said.cache);
        store.add(said.store);
        for mut next in said.exports {
            let name = next.export.name.clone();
            if let Some(before) = exports.remove(&name) {
                let salvage_bytes = before.salvage_bytes + next.salvage_bytes;
                if rank(&before.export) >= rank(&next.export) {
                    next = before;
                }
                next.salvage_bytes = salvage_bytes;
            }
            exports.insert(name, next);
        }
    }
    MetersDocument {
        at_ms,
        server: servers(servers_said),
        cache,
        store,
        exports: exports.into_values().collect(),
        exports_left_out,
    }
}

fn caches(sum: CacheDocument, next: &CacheDocument) -> CacheDocument {
    CacheDocument {
        evicted_chunks: sum.evicted_chunks + next.evicted_chunks,
        copied_pages: sum.copied_pages + next.copied_pages,
        persists: sum.persists + next.persists,
        throttled_writes: sum.throttled_writes + next.throttled_writes,
        writers_waiting: sum.writers_waiting + next.writers_waiting,
        kept_frames: sum.kept_frames + next.kept_frames,
        index_bytes: sum.index_bytes + next.index_bytes,
        disk_full: sum.disk_full || next.disk_full,
        indexing: sum.indexing || next.indexing,
    }
}

/// Oldest first.
pub(super) fn operations(of_each: Vec<Vec<OperationDocument>>) -> Vec<OperationDocument> {
    let mut all: Vec<OperationDocument> = of_each.into_iter().flatten().collect();
    all.sort_by(|a, b| a.started_at.cmp(&b.started_at));
    all
}

/// Merges the operations that one request started on several shards. The result is running while any part runs, and
/// otherwise failed if any part failed.
pub(super) fn operations_as_one(of_each: Vec<OperationDocument>) -> OperationDocument {
    let mut all = of_each.into_iter();
    let first = all.next().expect("it was begun somewhere");
    all.fold(first, |sum, next| {
        let states = [sum.state, next.state];
        let state = match states {
            _ if states.contains(&OperationState::Running) => OperationState::Running,
            _ if states.contains(&OperationState::Failed) => OperationState::Failed,
            _ => OperationState::Done,
        };
        let ended_at = sum.ended_at.zip(next.ended_at);
        OperationDocument {
            id: format!("{}{OPERATION_ID_SEPARATOR}{}", sum.id, next.id),
            kind: sum.kind,
            state,
            dry_run: sum.dry_run,
            done: sum.done + next.done,
            total: sum.total + next.total,
            at: if sum.at.is_empty() { next.at } else { sum.at },
            started_at: sum.started_at.min(next.started_at),
            ended_at: ended_at.map(|(one, other)| one.max(other)),
            error: sum.error.or(next.error),
            exports: [sum.exports, next.exports].concat(),
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::testing;

    #[test]
    fn an_export_is_shown_where_it_is_open() {
        let open = testing::export("a").export;
        let mut left = open.clone();
        left.role = "closed".into();
        left.last_seq += 5;
        let other = testing::export("b").export;
        let all = exports(vec![vec![left, other.clone()], vec![open.clone()]]);
        assert_eq!(all, [open, other]);
    }

    #[test]
    fn counts_of_all_shards_are_added() {
        let one = testing::meters(1000, vec![testing::export("a")]);
        let mut other = testing::meters(1001, vec![testing::export("b")]);
        other.server.stopped = Some("the disk failed".into());
        other.exports[0].salvage_bytes = 7;
        let mut before = testing::export("b");
        before.export.role = "closed".into();
        before.salvage_bytes = 5;
        let mut third = testing::meters(999, vec![before]);
        third.exports_left_out = 3;
        let all = meters(vec![one.clone(), other, third]);
        assert_eq!(all.at_ms, 1001);
        assert_eq!(all.server.dirty_bytes, 3 * one.server.dirty_bytes);
        assert_eq!(all.server.stopped.as_deref(), Some("the disk failed"));
        assert_eq!(all.server.cache_id, "00, 00, 00");
        let names: Vec<&str> = all
            .exports
            .iter()
            .map(|it| it.export.name.as_str())
            .collect();
        assert_eq!(names, ["a", "b"]);
        assert_eq!(all.exports[1].export.role, "read-write");
        assert_eq!(all.exports[1].salvage_bytes, 12);
        assert_eq!(all.exports_left_out, 3);
        let counts = |it: &StoreUse| it.requests.iter().map(|row| row.count).sum::<u64>();
        assert_eq!(all.store.requests.len(), one.store.requests.len());
        assert_eq!(counts(&all.store), 3 * counts(&one.store));
        let answers = |it: &StoreUse| {
            it.latency
                .iter()
                .map(|row| row.latency.count())
                .sum::<u64>()
        };
        assert_eq!(answers(&all.store), 3 * answers(&one.store));
    }

    #[test]
    fn what_runs_on_several_shards_is_one_operation() {
        let part = |id: &str, state, ended_at: Option<&str>| OperationDocument {
            id: id.into(),
            kind: "gc".into(),
            state,
            dry_run: false,
            done: 1,
            total: 2,
            at: String::new(),
            started_at: "2026-12-21T06:00:00.000Z".into(),
            ended_at: ended_at.map(str::to_owned),
            error: None,
            exports: Vec::new(),
        };
        let ended = Some("2026-12-21T06:00:01.000Z");
        let running = operations_as_one(vec![
            part("a", OperationState::Running, None),
            part("b", OperationState::Failed, ended),
        ]);
        assert_eq!(running.state, OperationState::Running);
        assert_eq!(
            (running.id.as_str(), running.done, running.total),
            ("a+b", 2, 4)
        );
        assert_eq!(running.ended_at, None);
        let over = operations_as_one(vec![
            part("a", OperationState::Done, ended),
            part("b", OperationState::Failed, ended),
        ]);
        assert_eq!(over.state, OperationState::Failed);
        assert_eq!(over.ended_at.as_deref(), ended);
    }
}
