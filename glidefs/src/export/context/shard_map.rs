//! Which shard of this server has which export.
//!
//! To the store each shard is a node of its own: it has a cache log, whose id stands in the roots that it owns. So a volume is
//! open on one of them at a time for the same reason as on one node at a time, and what is kept here decides nothing: it saves the
//! way to the shard that has it. Where it is wrong, the root says so ([`ShardMap::of_cache`]), and it is corrected.
//!
//! A name that nobody has asked for yet goes to the shard with the fewest.

#![expect(
    clippy::disallowed_types,
    reason = "edge: shards are threads; asked when a client connects, never for a request"
)]

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use blockcache::Id;

/// Names that were asked for and are on no shard, as far as is known. At the bound they are forgotten, which costs nothing but a
/// detour.
const GUESSES_MAX: usize = 4096;
/// Names by which a shard may be ahead of the one with the fewest, so that forks share what it has cached. Beyond that a fleet
/// of one template would have one core, and one part of the cache.
const LEAD_MAX: usize = 4;

/// A shard's view of the others.
#[derive(Clone, Debug)]
pub struct ShardMap {
    own: usize,
    board: Arc<Mutex<Board>>,
}

#[derive(Debug)]
struct Board {
    /// The log of each shard, once it is open.
    caches: Vec<Option<Id>>,
    homes: BTreeMap<String, Home>,
    guesses: usize,
}

#[derive(Clone, Copy, Debug)]
struct Home {
    shard: usize,
    /// The shard has said that it has it.
    is_known: bool,
}

impl ShardMap {
    /// One for each of `count` shards, in order.
    pub fn new(count: usize) -> Vec<Self> {
        let board = Arc::new(Mutex::new(Board {
            caches: vec![None; count],
            homes: BTreeMap::new(),
            guesses: 0,
        }));
        let view = |own| Self {
            own,
            board: Arc::clone(&board),
        };
        (0..count).map(view).collect()
    }

    /// Of the only shard.
    pub fn none() -> Self {
        let mut all = Self::new(1);
        all.remove(0)
    }

    /// This shard's log is open.
    pub(crate) fn introduce(&self, cache: Id) {
        self.board().caches[self.own] = Some(cache);
    }

    /// This shard has it from now on.
    pub(crate) fn keep(&self, name: &str) {
        self.board().settle(name, self.own);
    }

    /// This shard has it, unless another one says so.
    pub(crate) fn remember(&self, name: &str) {
        let mut board = self.board();
        if !board.homes.get(name).is_some_and(|home| home.is_known) {
            board.settle(name, self.own);
        }
    }

    /// Whether it has so many more than another one that a fork had better go there.
    pub(crate) fn is_crowded(&self) -> bool {
        let counts = self.board().counts();
        counts
            .iter()
            .any(|count| count + LEAD_MAX <= counts[self.own])
    }

    /// This shard has nothing of it any more.
    pub(crate) fn forget(&self, name: &str) {
        let mut board = self.board();
        let home = board.homes.get(name).copied();
        if home.is_some_and(|home| home.is_known && home.shard == self.own) {
            board.homes.remove(name);
        }
    }

    /// Another shard has it, for certain.
    pub(crate) fn is_elsewhere(&self, name: &str) -> bool {
        let board = self.board();
        let home = board.homes.get(name);
        home.is_some_and(|home| home.is_known && home.shard != self.own)
    }

    /// The other shard that is to be asked for this name.
    pub(crate) fn elsewhere(&self, name: &str) -> Option<usize> {
        let home = self.home(name);
        (home != self.own).then_some(home)
    }

    /// From now on that shard is asked for this name.
    pub(crate) fn settle(&self, name: &str, shard: usize) {
        self.board().settle(name, shard);
    }

    /// The shard that is to be asked for this name.
    pub fn home(&self, name: &str) -> usize {
        self.board().home(name)
    }

    /// Whether the log of another shard has this id. Then that shard has these names.
    pub(crate) fn of_cache<'a>(&self, cache: Id, names: impl Iterator<Item = &'a str>) -> bool {
        let mut board = self.board();
        let owner = board.caches.iter().position(|it| *it == Some(cache));
        let Some(owner) = owner.filter(|owner| *owner != self.own) else {
            return false;
        };
        names.for_each(|name| board.settle(name, owner));
        true
    }

    fn board(&self) -> MutexGuard<'_, Board> {
        // Every change is one step, so a thread that died has left nothing half-done.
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

    /// Of the names of each shard.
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
        // It was opened there after all, with others of its group.
        shards[2].keep("b");
        assert_eq!(shards[1].elsewhere("b"), Some(2));
        // What a log has left of it does not count against that.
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
