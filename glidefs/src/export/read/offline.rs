//! Serves holes and cached frames of a volume that was resumed during a store outage (rule 14).

use blockcache::{Cache, LocalVolume, PageRange};
use glidefs_volume::OfflineMap;
use std::cell::OnceCell;
use world::World;
use world::sync::Semaphore;

use super::frames::place;

#[derive(Debug)]
pub(super) struct OfflineReader<W: World> {
    /// The log's state when the volume was resumed.
    local: LocalVolume,
    map: OnceCell<OfflineMap<W>>,
    loading: Semaphore,
}

impl<W: World> OfflineReader<W> {
    pub(super) fn new(local: LocalVolume) -> Self {
        Self {
            local,
            map: OnceCell::new(),
            loading: Semaphore::new(1),
        }
    }

    /// Returns `None` if any page needs the store.
    pub(super) async fn read(
        &self,
        cache: &Cache<W>,
        wanted: &[PageRange],
        whole: PageRange,
        out: &mut [u8],
    ) -> Option<()> {
        let map = self.map(cache).await?;
        for pages in wanted {
            for extent in map.lookup(*pages).await? {
                let part = &mut out[place(whole, extent.pages)];
                match extent.fill_key() {
                    Some(key) => cache
                        .filled(key, extent.in_frame(), part)
                        .await
                        .then_some(())?,
                    None => part.fill(0),
                }
            }
        }
        Some(())
    }

    /// A failed load is repeated, because the cache may still be indexing.
    async fn map(&self, cache: &Cache<W>) -> Option<&OfflineMap<W>> {
        let _permit = self.loading.acquire().await;
        if self.map.get().is_none() {
            self.map
                .set(OfflineMap::load(cache, &self.local).await?)
                .ok();
        }
        self.map.get()
    }
}
