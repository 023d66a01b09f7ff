//! Maps export names to this server's shards.
//!
//! To the store each shard is a separate node, whose cache ID appears in the roots it owns. Root ownership already
//! keeps a volume on one shard at a time, so this map is only a routing hint. Wrong entries are corrected from the root
//! ([`ShardMap::of_cache`]).
//!
//! A prepared export has no ownership in its root, so a [`Claim`] keeps it on one shard. Its clients would not follow a
//! promote on another.
//!
//! A new name goes to the shard with the fewest names.

#![expect(
    clippy::disallowed_types,
    reason = "edge: shards are threads; asked when a client connects, never for a request"
)]

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use blockcache::Id;
use glidefs_nbd::device::ConnectError;

use super::shared::Shared;

/// Maximum unconfirmed assignments. At the limit all are dropped, which costs at most a redirect each.
const GUESSES_MAX: usize = 4096;
/// How many more names than the least loaded shard a shard may take so that forks read their parent's log directly.
/// Without a limit, all forks of one template would use one core.
const LEAD_MAX: usize = 4;

/// A shard's view of the others.
#[derive(Clone, Debug)]
pub struct ShardMap {
    own: usize,
    board: Arc<Mutex<Board>>,
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Board {
    /// Each shard's cache ID, once its log is open.
    caches: Vec<Option<Id>>,
    homes: BTreeMap<String, Home>,
    guesses: usize,
    /// The shard that has claimed a name, and its number of claims.
    claims: BTreeMap<String, (usize, usize)>,
}

/// Keeps other shards from preparing or taking these volumes until it is dropped.
#[derive(Debug)]
pub(crate) struct Claim {
    map: ShardMap,
    names: Vec<String>,
}

impl Drop for Claim {
    fn drop(&mut self) {
        let mut board = self.map.board();
        for name in &self.names {
            match board.claims.get_mut(name) {
                Some((_, count)) if *count > 1 => *count -= 1,
                _ => _ = board.claims.remove(name),
            }
        }
    }
}

/// The shard that a request about one name was sent to.
#[derive(Debug)]
pub(crate) struct Route {
    map: ShardMap,
    name: String,
    pub(crate) shard: usize,
}

impl crate::control::Routing for Route {
    fn is_outdated(&self) -> bool {
        let home = self.map.board().homes.get(&self.name).copied();
        home.is_some_and(|home| home.is_known && home.shard != self.shard)
    }
}

#[derive(Clone, Copy, Debug)]
struct Home {
    shard: usize,
    /// The assignment is confirmed.
    is_known: bool,
}

impl ShardMap {
    /// One for each of `count` shards, in order.
    pub fn new(count: usize) -> Vec<Self> {
        let board = Arc::new(Mutex::new(Board {
            caches: vec![None; count],
            homes: BTreeMap::new(),
            guesses: 0,
            claims: BTreeMap::new(),
        }));
        let shared = Arc::new(Shared::new(count));
        let view = |own| Self {
            own,
            shared: Arc::clone(&shared),
            board: Arc::clone(&board),
        };
        (0..count).map(view).collect()
    }

    /// The map for a single-shard server.
    pub fn none() -> Self {
        let mut all = Self::new(1);
        all.remove(0)
    }

    pub(crate) fn own(&self) -> usize {
        self.own
    }

    pub(crate) fn shared(&self) -> &Shared {
        &self.shared
    }

    pub(crate) fn is_first(&self) -> bool {
        self.own == 0
    }

    /// Registers this shard's cache ID.
    pub(crate) fn introduce(&self, cache: Id) {
        self.board().caches[self.own] = Some(cache);
    }

    /// Whether the cache ID is that of one of this server's shards.
    pub(crate) fn has_cache(&self, cache: Id) -> bool {
        self.board().caches.contains(&Some(cache))
    }

    /// Assigns the name to this shard.
    pub(crate) fn keep(&self, name: &str) {
        self.board().settle(name, self.own);
    }

    /// Assigns the name to this shard unless it has a confirmed assignment.
    pub(crate) fn remember(&self, name: &str) {
        let mut board = self.board();
        if !board.homes.get(name).is_some_and(|home| home.is_known) {
            board.settle(name, self.own);
        }
    }

    /// Whether a new fork should go to a less loaded shard.
    pub(crate) fn is_crowded(&self) -> bool {
        let counts = self.board().counts();
        counts
            .iter()
            .any(|count| count + LEAD_MAX <= counts[self.own])
    }

    /// Removes the name's confirmed assignment to this shard.
    pub(crate) fn forget(&self, name: &str) {
        let mut board = self.board();
        let home = board.homes.get(name).copied();
        if home.is_some_and(|home| home.is_known && home.shard == self.own) {
            board.homes.remove(name);
        }
    }

    /// Whether the name is confirmed to be on another shard.
    pub(crate) fn is_elsewhere(&self, name: &str) -> bool {
        self.known_elsewhere(name).is_some()
    }

    /// The other shard that the name is confirmed to be on, if any.
    pub(crate) fn known_elsewhere(&self, name: &str) -> Option<usize> {
        let home = *self.board().homes.get(name)?;
        (home.is_known && home.shard != self.own).then_some(home.shard)
    }

    /// The shard to route the name to, unless it is this shard.
    pub(crate) fn elsewhere(&self, name: &str) -> Option<usize> {
        let home = self.home(name);
        (home != self.own).then_some(home)
    }

    /// Assigns the name to `shard`.
    pub(crate) fn settle(&self, name: &str, shard: usize) {
        self.board().settle(name, shard);
    }

    /// The shard to route the name to. Assigns a new name tentatively.
    pub fn home(&self, name: &str) -> usize {
        self.board().home(name)
    }

    /// Like [`Self::home`], for a caller that checks later whether that was right.
    pub(crate) fn route(&self, name: &str) -> Route {
        Route {
            map: self.clone(),
            name: name.to_owned(),
            shard: self.home(name),
        }
    }

    /// If `cache` belongs to another shard, assigns `names` to it and returns true.
    pub(crate) fn of_cache<'a>(&self, cache: Id, names: impl Iterator<Item = &'a str>) -> bool {
        let mut board = self.board();
        let owner = board.caches.iter().position(|it| *it == Some(cache));
        let Some(owner) = owner.filter(|owner| *owner != self.own) else {
            return false;
        };
        names.for_each(|name| board.settle(name, owner));
        true
    }

    /// Claims the members of a group. If another shard has claimed any of them, they are all routed there.
    pub(crate) fn claim(&self, names: Vec<String>) -> Result<Claim, ConnectError> {
        let mut board = self.board();
        let claimed = names
            .iter()
            .filter_map(|it| Some((it, board.claims.get(it)?.0)));
        let claimed = Vec::from_iter(claimed);
        if let Some(&(first, shard)) = claimed.iter().find(|it| it.1 != self.own) {
            if let Some((second, _)) = claimed.iter().find(|it| it.1 != shard) {
                for (name, shard) in &claimed {
                    board.settle(name, *shard);
                }
                return Err(ConnectError::Refused(format!(
                    "`{first}` and `{second}` became one group after they were prepared on this node; close both with `glidefs export delete`, and prepare them again"
                )));
            }
            for name in &names {
                board.settle(name, shard);
            }
            return Err(ConnectError::Elsewhere(first.clone()));
        }
        for name in &names {
            board.claims.entry(name.clone()).or_insert((self.own, 0)).1 += 1;
        }
        let map = self.clone();
        Ok(Claim { map, names })
    }

    fn board(&self) -> MutexGuard<'_, Board> {
        // Every update is a single step, so a panicked thread leaves no partial state.
        self.board.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Board {
    fn settle(&mut self, name: &str, shard: usize) {
        if self.caches.len() == 1 {
            return;
        }
        let home = Home {
            shard,
            is_known: true,
        };
        let before = self.homes.insert(name.to_owned(), home);
        if before.is_some_and(|before| !before.is_known) {
            self.guesses -= 1;
        }
    }

    /// The number of names per shard.
    fn counts(&self) -> Vec<usize> {
        let mut counts = vec![0; self.caches.len()];
        self.homes.values().for_each(|home| counts[home.shard] += 1);
        counts
    }

    fn home(&mut self, name: &str) -> usize {
        if self.caches.len() == 1 {
            return 0;
        }
        if let Some(home) = self.homes.get(name) {
            return home.shard;
        }
        if self.guesses >= GUESSES_MAX {
            self.homes.retain(|_name, home| home.is_known);
            self.guesses = 0;
        }
        let counts = self.counts();
        let fewest = (0..counts.len()).min_by_key(|shard| counts[*shard]);
        let shard = fewest.unwrap_or(0);
        let home = Home {
            shard,
            is_known: false,
        };
        self.homes.insert(name.to_owned(), home);
        self.guesses += 1;
        shard
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_spread_and_stay_where_they_are() {
        let shards = ShardMap::new(3);
        let homes: Vec<usize> = ["a", "b", "c", "d"].map(|it| shards[0].home(it)).to_vec();
        assert_eq!(homes, [0, 1, 2, 0]);
        assert_eq!(shards[1].elsewhere("b"), None);
        assert_eq!(shards[2].elsewhere("b"), Some(1));
        // Shard 2 opens it instead, with the rest of its group.
        shards[2].keep("b");
        assert_eq!(shards[1].elsewhere("b"), Some(2));
        // Leftover data in another log does not override that.
        shards[0].remember("b");
        assert_eq!(shards[0].home("b"), 2);
        shards[1].forget("b");
        assert_eq!(shards[0].home("b"), 2, "it is not that shard's to forget");
    }

    #[test]
    fn the_root_corrects_what_is_wrong() {
        let shards = ShardMap::new(2);
        let ids = [Id([1; 16]), Id([2; 16])];
        shards[0].introduce(ids[0]);
        shards[1].introduce(ids[1]);
        assert_eq!(shards[0].home("data"), 0);
        assert!(!shards[0].of_cache(ids[0], ["data"].into_iter()), "our own");
        assert!(!shards[0].of_cache(Id([3; 16]), ["data"].into_iter()));
        assert!(shards[0].of_cache(ids[1], ["data", "log"].into_iter()));
        assert_eq!(shards[0].elsewhere("log"), Some(1));
        assert_eq!(shards[0].elsewhere("data"), Some(1));
    }

    #[test]
    fn names_that_nobody_has_do_not_pile_up() {
        let shards = ShardMap::new(2);
        shards[1].keep("here");
        for number in 0..3 * GUESSES_MAX {
            shards[0].home(&format!("misspelt-{number}"));
        }
        let board = shards[0].board();
        assert!(board.homes.len() <= GUESSES_MAX + 1);
        assert_eq!(board.homes["here"].shard, 1);
    }
}
