//! Listing recently written frames for prefetching.

use super::*;
use crate::map::compact::{CompactionThresholds, Hidden};

#[test]
fn the_newest_comes_first_and_each_frame_that_is_to_be_seen_once() {
    for password in [None, Some("geheim")] {
        let store = TestStore::default();
        let node = Node::new(1, &store, password);
        let volume = node.create("a");
        for stamp in 1..=80 {
            node.sync(&volume, vec![data(stamp % 40 * 32, &[stamp])]);
            node.compact(&volume);
        }
        let there = Node::new(2, &store, password);
        let volume = there.open("a").expect("opens");
        let before = store.counts().gets;
        let found = there.world.run(async move {
            let (mut found, mut recent) = (Vec::new(), volume.recent());
            while let Some(frames) = recent.more().await.expect("readable") {
                let mut rest = &frames[..];
                while !rest.is_empty() {
                    let (batch, next) = rest.split_at(together(rest));
                    rest = next;
                    let span = volume.span(batch).await.expect("there");
                    let opened = volume.opened(batch, &span, batch).await;
                    for (frame, plain) in batch.iter().zip(opened) {
                        found.push((frame.pages.start.0, plain.expect("whole")));
                    }
                }
            }
            assert!(recent.leaves() > 0, "a part of the map is folded");
            found
        });
        assert_eq!(found[0].0, 0, "of the last write");
        assert_eq!(found.len(), 40);
        for (start, plain) in found {
            let stamp = match start / 32 {
                0 => 80,
                behind => 40 + behind,
            };
            assert!(plain == page(stamp), "page {start}");
        }
        assert!(
            store.counts().gets - before < 60,
            "a request for each at most"
        );
    }
}

#[test]
fn a_vast_trim_beside_what_was_written_costs_nothing() {
    let store = TestStore::default();
    let node = Node::new(1, &store, None);
    let volume = node.create("a");
    let mut change = node.change(&volume, Vec::new());
    change.size_bytes = Some(1 << 59);
    node.try_publish(&volume, &change).expect("grown");
    let folds = CompactionThresholds {
        tail_segments: 1,
        hidden: Hidden::UNBOUNDED,
        ..CompactionThresholds::USUAL
    };
    // The trim is in one leaf with the page before it, above an older run.
    for frames in [vec![data(0, &[1])], vec![data(1, &[2]), zero(8, 1 << 46)]] {
        node.sync(&volume, frames);
        let folded = volume.clone();
        let folded = async move { folded.compact_beyond(folds).await };
        node.world.run(folded).expect("folded");
        node.sync(&volume, vec![zero(7, 1)]);
    }
    let found = node.world.run(async move {
        let (mut found, mut recent) = (0, volume.recent());
        while let Some(frames) = recent.more().await.expect("readable") {
            found += frames.len();
        }
        assert!(recent.leaves() > 0, "they are folded");
        found
    });
    assert_eq!(found, 2);
}
