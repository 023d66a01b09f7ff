//! Defaults that follow the size of the host. Pure, except for [`Host::detect`].

/// A shard's share of a new cache is at least this large, because an export can use only the share of its own shard.
const SHARD_BYTES_MIN: u64 = 32 << 30;

#[derive(Clone, Copy, Debug)]
pub(super) struct Host {
    /// The CPUs that this process may use, which a cgroup can limit.
    pub(super) cpus: usize,
}

impl Host {
    pub(super) fn detect() -> Self {
        Self {
            cpus: std::thread::available_parallelism().map_or(1, usize::from),
        }
    }

    /// The shards of a new cache. Most CPUs are left to the guests.
    pub(super) fn shards(self, cache_bytes: u64) -> usize {
        let by_size = usize::try_from(cache_bytes / SHARD_BYTES_MIN).unwrap_or(usize::MAX);
        (self.cpus / 8).min(by_size).clamp(1, 16)
    }

    /// Threads for HTTP and object store I/O. CPU-bound work has its own threads.
    pub(super) fn store_threads(self) -> usize {
        (self.cpus / 4).clamp(2, 32)
    }

    /// Multiplies the server's upload budget, and with it the concurrency of compression and maintenance.
    pub(super) fn sync_scale(self) -> usize {
        (self.cpus / 8).clamp(1, 16)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defaults_grow_with_the_cpus_and_the_cache() {
        for (cpus, cache_gib, expected) in [
            (2, 1000, (1, 2, 1)),
            (64, 10, (1, 16, 8)),
            (64, 1000, (8, 16, 8)),
            (512, 4000, (16, 32, 16)),
        ] {
            let host = Host { cpus };
            assert_eq!(
                (
                    host.shards(cache_gib << 30),
                    host.store_threads(),
                    host.sync_scale()
                ),
                expected
            );
        }
    }
}
