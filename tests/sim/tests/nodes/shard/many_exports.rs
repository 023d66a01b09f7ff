//! Many lightly writing exports on a store whose requests take about 100 ms.

use futures_util::future::join_all;
use world::sim::{Delays, SimConfig, Spread};

use super::*;

const EXPORTS: u32 = 500;

/// Two requests of the slowest kind.
const UPLOAD_MAX: Duration = Duration::from_secs(2);

fn on_cloud<F: Future<Output = ()> + 'static>(scenario: impl FnOnce(Sim) -> F) {
    let delays = Delays {
        store: Spread::micros(35_000, 60_000),
        ..SimConfig::default().delays
    };
    let config = SimConfig {
        delays,
        steps_max: 500_000_000,
        ..SimConfig::default()
    };
    Sim::simulate(1, config, scenario).unwrap_or_else(|stuck| panic!("{stuck}"));
}

fn names() -> impl Iterator<Item = String> {
    (0..EXPORTS).map(|number| format!("vm{number}"))
}

/// Connects to every export, and writes a page to each every 4 s until the node dies.
async fn start_writers(node: &Node) {
    let devices = join_all(names().map(async |name| node.connect(&name).await.unwrap())).await;
    let world = node.world.clone();
    node.world.spawn(async move {
        for (device, number) in devices.iter().cycle().zip(0..) {
            let next = world.now() + Duration::from_secs(4) / EXPORTS;
            write(device, number % 4093, 1).await;
            world.sleep_until(next).await;
        }
    });
}

async fn highest_lag(node: &Node, seconds: u32) -> Duration {
    let mut highest = 0;
    for _ in 0..seconds {
        node.sim.sleep(Duration::from_secs(1)).await;

        highest = node
            .shard
            .documents()
            .iter()
            .map(|it| it.dirty_age_ms)
            .fold(highest, u64::max);
    }
    Duration::from_millis(highest)
}

async fn duration(node: &Node, work: impl Future) -> Duration {
    let began = node.world.now();
    Box::pin(work).await;
    node.world.now() - began
}

#[test]
fn the_lag_is_one_delay_and_one_upload_also_soon_after_an_outage() {
    on_cloud(|sim| async move {
        let (node, delay) = (start(&sim, "a").await, config(None).exports.sync.delay);
        start_writers(&node).await;
        let lag = highest_lag(&node, 30).await;
        assert!(lag > delay && lag < delay + UPLOAD_MAX, "{lag:?}");
        assert!(duration(&node, node.drain("vm7")).await < UPLOAD_MAX);

        sim.set_store_outage(None, true);
        assert!(highest_lag(&node, 90).await > 10 * delay);
        sim.set_store_outage(None, false);
        // A request that was sent during the outage takes up to 16 s to fail.
        sim.sleep(Duration::from_secs(18)).await;
        let lag = highest_lag(&node, 10).await;
        assert!(lag < delay + UPLOAD_MAX, "{lag:?}");
    });
}

#[test]
fn a_restart_and_a_shutdown_handle_all_exports_at_once() {
    on_cloud(|sim| async move {
        let host = sim.host("a");
        let node = start_with(&sim, host, config(None)).await;
        start_writers(&node).await;
        sim.sleep(Duration::from_secs(20)).await;
        node.kill();
        let node = start_with(&sim, host, config(None)).await;
        let restart = duration(&node, start_writers(&node)).await;
        sim.sleep(Duration::from_secs(5)).await;
        let shutdown = duration(&node, node.shard.shutdown(Drain::Everything)).await;
        assert!(
            restart.max(shutdown) < 2 * UPLOAD_MAX,
            "{restart:?}, {shutdown:?}"
        );
    });
}

#[test]
fn a_burst_succeeds_while_the_store_throttles_every_other_request() {
    on_cloud(|sim| async move {
        sim.set_store_faults(StoreFaults {
            throttled: Odds::one_in(2),
            ..StoreFaults::default()
        });
        let node = start(&sim, "a").await;
        let lives = names().map(async |name| {
            node.put(&name, 1.0).await.unwrap();
            write(&node.connect(&name).await.unwrap(), 0, 5).await;
            let fork = node.fork(&name, &format!("{name}-fork")).await;
            assert_eq!(stamp(&node.connect(&fork.name).await.unwrap(), 0).await, 5);
            for name in [fork.name, name] {
                let how = DeleteQuery {
                    purge: true,
                    ..DeleteQuery::default()
                };
                node.ask(&name, |name, reply| Request::Purge(name, how, reply))
                    .await
                    .unwrap();
            }
        });
        join_all(lives).await;
        sim.sleep(Duration::from_secs(600)).await;
        assert_eq!(sim.keys().iter().find(|key| key.contains("/seg/")), None);
    });
}

#[test]
fn a_fork_takes_four_round_trips_at_any_depth() {
    on_cloud(|sim| async move {
        let node = start(&sim, "a").await;
        node.put("depth0", 1.0).await.unwrap();
        for depth in 0..7 {
            node.fork(&format!("depth{depth}"), &format!("depth{}", depth + 1))
                .await;
        }
        let mut fastest = Duration::MAX;
        for name in names().take(10) {
            // This node has never seen the parent.
            let node = start(&sim, &name).await;
            node.put(&format!("first-{name}"), 1.0).await.unwrap();
            fastest = fastest.min(duration(&node, node.fork("depth7", &name)).await);
        }
        assert!(fastest < Duration::from_millis(440), "{fastest:?}");
    });
}

#[test]
fn reopening_a_volume_or_its_snapshot_reads_no_map() {
    simulate(1, |sim| async move {
        let node = start(&sim, "a").await;
        for page_no in 0..45 {
            write(&node.connect("vm").await.unwrap(), page_no, 1).await;
            node.drain("vm").await;
        }
        node.snapshot("vm", "s").await;
        sim.sleep(Duration::from_secs(120)).await;
        assert_eq!(node.get("vm").await.role, "closed");
        let mut open = Vec::new();
        // An owner reads its hint in the background. A new reader reads the root again after its pin.
        for (name, gets) in [("vm", 2), ("vm@s", 2), ("vm@s", 1)] {
            let before = sim.store_stats().gets;
            open.push(
                node.connect_as(name, &Peer::Process { pid: 99, uid: 0 })
                    .await
                    .unwrap(),
            );
            sim.sleep(Duration::from_secs(1)).await;
            assert_eq!(sim.store_stats().gets - before, gets, "{name}");
        }
    });
}

#[test]
fn a_shutdown_waits_out_throttling_and_releases_the_volume() {
    simulate(1, |sim| async move {
        let node = start(&sim, "a").await;
        node.put("vm", 1.0).await.unwrap();
        sim.set_store_faults(StoreFaults {
            throttled: Odds::ALWAYS,
            ..StoreFaults::default()
        });
        let ends = async {
            sim.sleep(Duration::from_secs(60)).await;
            sim.set_store_faults(StoreFaults::default());
        };
        let (still_owned, ()) = join(Box::pin(node.shard.shutdown(Drain::Everything)), ends).await;
        assert_eq!(still_owned, [""; 0]);
    });
}
