//! Exports with a backlog share a memory budget for their cuts.

use super::*;

/// Scattered writes per export: exactly one cut of the maximum size.
const WRITES: u64 = 40;

fn names() -> Vec<String> {
    (0..12).map(|number| format!("vm-{number}")).collect()
}

async fn busy_node(sim: &Sim) -> (Node, Vec<Device>) {
    let mut config = config(None);
    config.exports.sync.cut_extents_max = 40;
    let node = start_with(sim, sim.host("a"), config).await;
    let mut devices = Vec::new();
    for name in names() {
        devices.push(node.connect(&name).await.expect("created"));
    }
    for number in 0..WRITES {
        join_all(devices.iter().map(|it| write(it, 2 * number, 1))).await;
    }
    (node, devices)
}

/// Waits for each export's first publish, and returns how many writes it held.
async fn first_cuts(node: &Node) -> Vec<u64> {
    let first_cut = async |name: String| {
        for _ in 0..3000 {
            match node.get(&name).await.published_seq {
                0 => node.sim.sleep(Duration::from_millis(20)).await,
                writes => return writes,
            }
        }
        panic!("{name} was not published");
    };
    join_all(names().into_iter().map(first_cut)).await
}

/// Long enough for every export to fall behind and retry.
async fn outage(sim: &Sim) {
    sim.set_store_outage(None, true);
    sim.sleep(Duration::from_secs(180)).await;
    sim.set_store_outage(None, false);
}

#[test]
fn exports_that_are_on_time_ignore_the_budget() {
    simulate(1, |sim| async move {
        let (node, _devices) = busy_node(&sim).await;
        assert_eq!(first_cuts(&node).await, [WRITES; 12]);
    });
}

#[test]
fn a_backlog_gets_small_cuts_until_an_upload_is_quick() {
    simulate(1, |sim| async move {
        let (node, _devices) = busy_node(&sim).await;
        outage(&sim).await;
        let cuts = first_cuts(&node).await;
        assert_eq!(cuts.iter().min(), Some(&(WRITES / 8)), "{cuts:?}");
        sim.sleep(Duration::from_secs(3)).await;
        for meters in meters(&node).await.exports {
            let export = meters.export;
            // Small cuts alone would take eight. An upload that spans the end of the outage is slow, which allows a second.
            assert!(
                export.published_seq == WRITES && export.io.syncs <= 3,
                "{export:?}"
            );
        }
    });
}

#[test]
fn a_node_lost_after_a_small_cut_leaves_a_prefix() {
    simulate(2, |sim| async move {
        let (node, _devices) = busy_node(&sim).await;
        outage(&sim).await;
        let is_partial = async || {
            let exports = meters(&node).await.exports;
            exports
                .iter()
                .any(|it| (1..WRITES).contains(&it.export.published_seq))
        };
        let began = sim.now();
        while !is_partial().await {
            assert!(sim.now().since(began).as_secs() < 60, "no cut was small");
            sim.sleep(Duration::from_millis(20)).await;
        }
        node.kill();
        let other = start(&sim, "b").await;
        for name in &names() {
            let published = other.force(name).await.published_seq;
            let device = other.connect(name).await.expect("opened");
            for number in 0..WRITES {
                assert_eq!(
                    stamp(&device, 2 * number).await,
                    u8::from(number < published),
                    "{name}"
                );
            }
        }
    });
}

#[test]
fn drains_ignore_the_budget() {
    simulate(3, |sim| async move {
        let (node, _devices) = busy_node(&sim).await;
        let names = names();
        join(
            outage(&sim),
            join_all(names.iter().map(|name| node.try_drain(name))),
        )
        .await;
        assert_eq!(first_cuts(&node).await, [WRITES; 12]);
    });
}
