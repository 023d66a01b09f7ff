//! An LRU cache bounded by size in bytes.

use std::fmt;
use std::hash::Hash;

use lru::LruCache;

/// Deterministic: behavior does not depend on hash order.
pub(crate) struct Lru<K, V> {
    /// Each value with its size in bytes.
    entries: LruCache<K, (V, usize)>,
    bytes: usize,
    bytes_max: usize,
}

impl<K: Hash + Eq + Copy, V: Clone> Lru<K, V> {
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self {
            entries: LruCache::unbounded(),
            bytes: 0,
            bytes_max,
        }
    }

    #[cfg(test)]
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether `bytes` more would fit without eviction.
    pub(crate) fn has_room(&self, bytes: usize) -> bool {
        self.bytes + bytes <= self.bytes_max
    }

    pub(crate) fn get(&mut self, key: K) -> Option<V> {
        self.entries.get(&key).map(|(value, _)| value.clone())
    }

    /// Inserts a value, unless it exceeds the whole capacity.
    pub(crate) fn put(&mut self, key: K, value: V, bytes: usize) {
        self.bytes -= self.entries.pop(&key).map_or(0, |(_, bytes)| bytes);
        if bytes > self.bytes_max {
            return;
        }
        while !self.has_room(bytes) {
            let (_, (_, bytes)) = self.entries.pop_lru().expect("bytes are held by entries");
            self.bytes -= bytes;
        }
        self.entries.put(key, (value, bytes));
        self.bytes += bytes;
    }
}

impl<K, V> fmt::Debug for Lru<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Lru({} of {} bytes)", self.bytes, self.bytes_max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_least_recently_used_goes_first_and_the_bound_holds() {
        let mut lru = Lru::new(10);
        lru.put(1, "a", 4);
        lru.put(2, "b", 4);
        assert_eq!(lru.get(1), Some("a"));
        lru.put(3, "c", 4);
        assert_eq!(
            (lru.get(1), lru.get(2), lru.get(3)),
            (Some("a"), None, Some("c"))
        );
        lru.put(4, "huge", 11);
        assert_eq!((lru.get(4), lru.bytes()), (None, 8));
        lru.put(3, "d", 10);
        assert_eq!((lru.get(1), lru.get(3), lru.bytes()), (None, Some("d"), 10));
    }
}
