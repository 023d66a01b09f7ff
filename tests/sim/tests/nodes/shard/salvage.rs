//! A fenced node reports all of its unpublished writes, because an orchestrator saves only those that it is told of.

use super::regroup::regroup;
use super::*;

#[test]
fn an_earlier_volume_of_the_same_name_does_not_hide_unpublished_writes() {
    // The seed decides the order of the two volumes' IDs.
    for seed in 0..8 {
        simulate(seed, |sim| async move {
            let (a, b) = (start(&sim, "a").await, start(&sim, "b").await);
            write(&a.connect("vm").await.expect("created"), 0, 1).await;
            a.drain("vm").await;
            b.force("vm").await;
            purge(&b, "vm", None).await.expect("purged");
            a.kill();

            let a = start(&sim, "a").await;
            a.put("vm", 1.0).await.expect("created anew");
            let device = a.connect("vm").await.expect("opened");
            write(&device, 0, 2).await;
            device.flush().await.expect("flushed");
            a.kill();
            b.force("vm").await;

            let a = start(&sim, "a").await;
            a.try_drain("vm").await.expect_err("fenced");
            let (listed, salvage) = (a.control.ask(Request::List).await, a.salvage().await);
            let ([listed], [salvage]) = (&listed.expect("listed")[..], &salvage[..]) else {
                panic!("seed {seed}: expected one export and one salvage");
            };
            assert_eq!(listed.volume, salvage.id, "seed {seed}");
            assert!(listed.has_unpublished(), "seed {seed}");
        });
    }
}

#[test]
fn every_member_has_salvage_as_soon_as_its_group_is_fenced() {
    const MEMBERS: [&str; 3] = ["log", "table", "index"];
    for seed in 0..8 {
        simulate(seed, |sim| async move {
            let (a, b) = (start(&sim, "a").await, start(&sim, "b").await);
            let mut devices = Vec::new();
            for name in MEMBERS {
                devices.push(a.connect(name).await.expect("created"));
            }
            regroup(&a, &MEMBERS).await.expect("grouped");
            sim.set_store_outage(Some(a.world.host()), true);
            for device in &devices {
                write(device, 0, 1).await;
            }
            b.force("log").await;
            sim.set_store_outage(Some(a.world.host()), false);

            while a.get("log").await.role != "fenced" {
                sim.sleep(Duration::from_micros(100)).await;
            }
            // Without clients, the fenced exports close.
            if seed % 2 == 1 {
                devices.clear();
            }
            let salvage = a.salvage().await;
            assert_eq!(salvage.len(), MEMBERS.len(), "seed {seed}: {salvage:?}");
            for member in &salvage {
                let data = a.salvage_data(&member.id, 0, 4096).await;
                assert_eq!(data.expect("read"), page(1));
            }
        });
    }
}
