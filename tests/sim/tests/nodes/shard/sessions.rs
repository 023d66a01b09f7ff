//! A block device resumes exactly if its volume still has its writes and no others (rules 54 and 55).

use glidefs::control::{FenceDocument, PlacementRequest};

use super::*;

const SESSION: Peer = Peer::Process {
    pid: 1 << 31 | 7,
    uid: 0,
};

/// A device that has written page 3, and the token that it keeps.
async fn attached(node: &Node) -> (Device, Vec<u8>) {
    let mut token = Vec::new();
    let device = resume(node, &mut token).await.unwrap();
    write(&device, 3, 33).await;
    (device, token)
}

async fn resume(node: &Node, token: &mut Vec<u8>) -> Option<Device> {
    let (device, next) = node
        .shard
        .exports()
        .resume("vm", &SESSION, token)
        .await
        .unwrap()?;
    *token = next;
    Some(device)
}

async fn restart(sim: &Sim, node: Node) -> Node {
    node.kill();
    start(sim, "a").await
}

async fn detach(node: &Node) {
    let request = |name, reply| Request::Placement(PlacementRequest::Detach(name, reply));
    node.ask("vm", request).await.unwrap();
}

async fn fence(node: &Node, epoch: u64) -> Result<ExportDocument, ControlError> {
    node.ask("vm", |name, reply| {
        Request::Placement(PlacementRequest::Fence(
            name,
            FenceDocument::new(epoch),
            reply,
        ))
    })
    .await
}

#[test]
fn a_device_survives_restarts_releases_and_visitors_that_do_not_write() {
    for seed in 0..20 {
        simulate(seed, |sim| async move {
            let (mut a, b) = (start(&sim, "a").await, start(&sim, "b").await);
            let (mut device, mut token) = attached(&a).await;
            for round in 1..12_u8 {
                write(&device, 3, round).await;
                drop(device);
                sim.sleep(Duration::from_millis(sim.chance(|it| it.below(45_000))))
                    .await;
                if sim.chance(|it| it.below(2)) == 0 {
                    detach(&a).await;
                    b.put("vm", f64::from(round)).await.unwrap();
                    assert_eq!(
                        resume(&a, &mut token).await.unwrap().access(),
                        Access::ReadOnly
                    );
                    detach(&b).await;
                }
                if sim.chance(|it| it.below(2)) == 0 {
                    a = restart(&sim, a).await;
                }
                device = resume(&a, &mut token).await.unwrap();
                assert_eq!(stamp(&device, 3).await, round);
            }
        });
    }
}

#[test]
fn a_device_is_stale_after_another_node_has_written_also_across_a_restart() {
    simulate(1, |sim| async move {
        let (a, b) = (start(&sim, "a").await, start(&sim, "b").await);
        let (device, mut token) = attached(&a).await;
        drop(device);
        detach(&a).await;
        write(&b.connect("vm").await.unwrap(), 3, 34).await;
        detach(&b).await;
        let (a, epoch) = (restart(&sim, a).await, b.get("vm").await.epoch);
        assert!(resume(&a, &mut token).await.is_none());
        assert_eq!(
            b.get("vm").await.epoch,
            epoch,
            "the stale device must not take the volume"
        );
    });
}

#[test]
fn a_device_is_stale_after_a_local_client_has_written() {
    simulate(1, |sim| async move {
        let a = start(&sim, "a").await;
        let (_, mut token) = attached(&a).await;
        let a = restart(&sim, a).await;
        write(&a.connect("vm").await.unwrap(), 3, 34).await;
        assert!(resume(&a, &mut token).await.is_none());
    });
}

#[test]
fn a_new_cache_continues_a_device_only_if_the_old_one_had_released_the_volume() {
    for is_released in [true, false] {
        simulate(1, |sim| async move {
            let (a, replacement) = (start(&sim, "a").await, start(&sim, "b").await);
            let (_, mut token) = attached(&a).await;
            if is_released {
                detach(&a).await;
            } else {
                a.kill();
                replacement.force("vm").await;
            }
            assert_eq!(
                resume(&replacement, &mut token).await.is_some(),
                is_released
            );
        });
    }
}

#[test]
fn a_device_reconnects_before_it_writes_in_the_epoch_of_a_new_group() {
    simulate(1, |sim| async move {
        let a = start(&sim, "a").await;
        let (device, mut token) = attached(&a).await;
        a.put("extra", 1.0).await.unwrap();
        regroup::regroup(&a, &["vm", "extra"]).await.unwrap();
        assert_eq!(
            device.write(0, page(1), Fua::No).await,
            Err(IoError::Stopped)
        );
        drop(device);
        write(&resume(&a, &mut token).await.unwrap(), 3, 34).await;
        let a = restart(&sim, a).await;
        assert_eq!(stamp(&resume(&a, &mut token).await.unwrap(), 3).await, 34);
    });
}

#[test]
fn a_fence_on_the_owner_keeps_every_acknowledged_write_and_ends_the_device() {
    for seed in 0..20 {
        simulate(seed, |sim| async move {
            let (a, b) = (start(&sim, "a").await, start(&sim, "b").await);
            let (device, mut token) = attached(&a).await;
            let epoch = a.get("vm").await.epoch;
            assert_eq!(
                fence(&a, epoch + 1).await.unwrap_err().kind,
                ControlErrorKind::Conflict
            );
            let writer = async {
                let mut acknowledged = 33;
                while device
                    .write(3 * PAGE, page(acknowledged % 200 + 1), Fua::No)
                    .await
                    .is_ok()
                {
                    acknowledged = acknowledged % 200 + 1;
                    sim.sleep(Duration::from_millis(sim.chance(|it| it.between(1, 30))))
                        .await;
                }
                acknowledged
            };
            let (acknowledged, fenced) = join(writer, fence(&a, epoch)).await;
            fenced.unwrap();
            drop(device);
            assert!(resume(&a, &mut token).await.is_none());
            assert_eq!(
                b.get("vm").await.epoch,
                epoch,
                "a stale device took the volume back"
            );
            let a = restart(&sim, a).await;
            assert!(resume(&a, &mut token).await.is_none());
            // A server that crashes right after a release may open the volume again, so the next writer fences it.
            sim.sleep(Duration::from_secs(5)).await;
            fence(&b, b.get("vm").await.epoch).await.unwrap();
            let next = b.connect("vm").await.unwrap();
            assert_eq!(
                (next.access(), stamp(&next, 3).await),
                (Access::ReadWrite, acknowledged)
            );
        });
    }
}

#[test]
fn a_fence_from_another_node_can_be_interrupted_at_any_step() {
    for millis in (0..1500).step_by(25) {
        simulate(millis, |sim| async move {
            let (a, b) = (start(&sim, "a").await, start(&sim, "b").await);
            let (device, mut token) = attached(&a).await;
            a.drain("vm").await;
            write(&device, 3, 34).await;
            device.flush().await.unwrap();
            drop(device);
            a.kill();
            let epoch = b.get("vm").await.epoch;
            world::race::race(
                Box::pin(fence(&b, epoch)),
                sim.sleep(Duration::from_millis(millis)),
            )
            .await;
            b.kill();
            let c = start(&sim, "c").await;
            sim.sleep(Duration::from_secs(5)).await;
            fence(&c, c.get("vm").await.epoch).await.unwrap();
            assert!(resume(&start(&sim, "a").await, &mut token).await.is_none());
            let next = c.connect("vm").await.unwrap();
            assert_eq!(
                (next.access(), stamp(&next, 3).await),
                (Access::ReadWrite, 33)
            );
        });
    }
}
