//! A corrupt batch header or a lost object costs only the data that it held.

use glidefs_volume::{Bucket, Metered, Repair, RepairReport};

use super::*;

#[test]
fn a_lost_batch_damages_only_its_own_volume_at_every_later_start() {
    simulate(1, |sim| async move {
        let (host, mut config) = (sim.host("a"), config(None));
        config.exports.sync.delay = Duration::from_secs(3600);
        let mut node = start_with(&sim, host, config.clone()).await;
        let [idle, hit, other] = [
            node.connect("idle").await,
            node.connect("hit").await,
            node.connect("other").await,
        ]
        .map(Result::unwrap);
        write(&idle, 0, 3).await;
        for page_no in 0..55 {
            if page_no == 5 {
                write(&hit, 0, 0xee).await;
                hit.flush().await.unwrap();
            }
            write(&other, page_no, 7).await;
            other.flush().await.unwrap();
        }
        let holds_hit = |at: &u64| {
            let mut bytes = [0; 16];
            sim.read_file(host, LOG.as_ref(), *at, &mut bytes);
            bytes == [0xee; 16]
        };
        let header = (0..8192).map(|it| it * PAGE).find(holds_hit).unwrap() - PAGE;
        (0..100).for_each(|byte| sim.flip_bit(host, LOG.as_ref(), header + byte, 0));

        for _start in 0..3 {
            kill_and_lose_ring(node);
            node = start_with(&sim, host, config.clone()).await;
            assert_eq!(node.shard.damaged(), ["hit"]);
            let other = node.connect("other").await.unwrap();
            assert!(other.read(0, 55 * PAGE).await.unwrap() == vec![7; 55 * 4096]);
            write(&other, 99, 7).await;
            assert_eq!(stamp(&node.connect("idle").await.unwrap(), 0).await, 3);
        }
    });
}

const SYNCS: u8 = 70;

/// Repairs a volume into `copy`, and returns the stamps of the copy's pages.
async fn repair(sim: &Sim, name: &str, rewind: bool) -> (RepairReport, Vec<u8>) {
    let node = start_with(sim, sim.host("b"), config(Some("secret"))).await;
    let store = Metered::new(node.world.clone(), node.world.store());
    let bucket = Box::pin(Bucket::open(
        node.world.clone(),
        store,
        config(Some("secret")).bucket,
    ))
    .await
    .unwrap();
    let repair = Box::pin(Repair::open(&bucket, name, rewind)).await.unwrap();
    let report = Box::pin(repair.copy_to("copy", &|_| ())).await.unwrap();
    let copy = node.connect("copy").await.unwrap();
    let bytes = copy.read(0, u64::from(SYNCS + 1) * PAGE).await.unwrap();
    write(&copy, 0, 1).await;
    node.kill();
    (report, bytes.chunks(4096).map(|it| it[0]).collect())
}

#[test]
fn a_repair_keeps_everything_but_the_data_in_the_lost_object() {
    simulate(1, |sim| async move {
        let node = start_with(&sim, sim.host("a"), config(Some("secret"))).await;
        let (device, mut objects) = (node.connect("vm").await.unwrap(), BTreeMap::new());
        for sync in 1..=SYNCS {
            // The next sync overwrites the second page, so the order of the syncs matters.
            write(&device, u64::from(sync - 1), sync).await;
            write(&device, sync.into(), 0xff).await;
            node.drain("vm").await;
            for key in sim
                .keys()
                .into_iter()
                .filter(|it| it.contains("/seg/") || it.contains("/map/"))
            {
                objects.entry(key).or_insert(sync);
            }
        }
        node.snapshot("vm", "s").await;
        node.fork("vm", "fork").await;
        write(&device, 0, 0xaa).await;
        node.drain("vm").await;
        node.kill();
        let (saved, intact) = (sim.objects(), Vec::from_iter((1..=SYNCS).chain([0xff])));
        let mut rebuilt_maps = 0;
        for (key, sync) in objects
            .iter()
            .filter(|(key, sync)| key.contains("/map/") || [10, 68].contains(*sync))
        {
            for (name, rewind) in [("vm@s", false), ("vm@s", true), ("fork", false)] {
                sim.restore_objects(&saved);
                sim.delete_object(key);
                let ((report, stamps), mut expected) =
                    (Box::pin(repair(&sim, name, rewind)).await, intact.clone());
                let periods = Vec::from_iter(
                    report
                        .lost_writes
                        .iter()
                        .map(|it| (it.after_seq, it.until_seq)),
                );
                if key.contains("/map/") {
                    rebuilt_maps += usize::from(!report.uncertain.is_empty());
                } else if *sync == 10 {
                    expected[9] = 0;
                    assert_eq!((report.lost[0].offset, report.lost_bytes), (9 * PAGE, PAGE));
                } else {
                    expected[67] = 0xff;
                    expected[68..]
                        .iter_mut()
                        .filter(|_| rewind)
                        .for_each(|it| *it = 0);
                    assert_eq!(periods, [(Some(134), if rewind { 140 } else { 136 })]);
                }
                assert_eq!(stamps, expected, "without {key}");
            }
        }
        assert_eq!(rebuilt_maps, 3 * 3, "the index and both runs");

        sim.restore_objects(&saved);
        objects
            .keys()
            .filter(|it| it.contains("/map/"))
            .for_each(|it| assert!(sim.delete_object(it)));
        let (report, stamps) = Box::pin(repair(&sim, "vm", false)).await;
        assert!(
            !report.uncertain.is_empty() && !stamps.contains(&0),
            "{stamps:?}"
        );
    });
}
