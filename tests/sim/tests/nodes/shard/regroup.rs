//! Members join and leave a group while its client keeps writing (rule 47).

use glidefs::control::{MemberRequest, RegroupDocument};

use super::*;

pub(super) async fn regroup(node: &Node, members: &[&str]) -> Result<bool, ControlError> {
    let mut wanted = RegroupDocument::default();
    wanted.with = members[1..].iter().map(ToString::to_string).collect();
    Ok(node
        .ask(members[0], |name, reply| {
            MemberRequest::Regroup(wanted, reply).about(name)
        })
        .await?
        .changed)
}

/// A client that writes each record to `log` and then to `table`, and reads it back.
#[derive(Default)]
struct Database {
    records: Cell<u32>,
    has_failed: Cell<bool>,
}

async fn database(sim: &Sim) -> (Node, Rc<Database>) {
    let node = start(sim, "a").await;
    let disks = [
        node.connect("log").await.unwrap(),
        node.connect("table").await.unwrap(),
    ];
    node.put("extra", 1.0).await.unwrap();
    let (database, world) = (Rc::new(Database::default()), node.world.clone());
    let client = Rc::clone(&database);
    node.world.spawn(async move {
        for record in 1..100_000_u32 {
            let page = Bytes::from(record.to_le_bytes().repeat(1024));
            for disk in &disks {
                match (
                    disk.write(0, page.clone(), Fua::Yes).await,
                    disk.read(0, 4096).await,
                ) {
                    (Ok(()), Ok(read)) => assert_eq!(read, page),
                    _ => return client.has_failed.set(true),
                }
                world.sleep(Duration::from_millis(20)).await;
            }
            client.records.set(record);
        }
    });
    assert!(regroup(&node, &["log", "table"]).await.unwrap());
    (node, database)
}

async fn takes_over_one_instant(node: &Node) {
    let mut records = Vec::new();
    for name in ["log", "table"] {
        let how = PromoteDocument {
            generation: Some(9),
            ..PromoteDocument::default()
        };
        node.ask(name, |name, reply| Request::Promote(name, how, reply))
            .await
            .unwrap();
    }
    for name in ["log", "table"] {
        let page = node
            .connect(name)
            .await
            .unwrap()
            .read(0, 4096)
            .await
            .unwrap();
        records.push(u32::from_le_bytes(*page.first_chunk().unwrap()));
    }
    assert!(
        (records[1]..=records[1] + 1).contains(&records[0]),
        "{records:?}"
    );
}

/// Starts to add `extra`, and returns after that many store requests.
async fn begin_join(node: &Node, steps: u64) {
    let requests = || {
        let stats = node.sim.store_stats();
        stats.gets + stats.creates + stats.replaces + stats.deletes
    };
    let end = requests() + steps;
    let reached = async {
        while requests() < end {
            node.sim.sleep(Duration::from_micros(200)).await;
        }
    };
    world::race::race(regroup(node, &["log", "table", "extra"]), reached).await;
}

#[test]
fn the_client_sees_no_error_and_keeps_its_order() {
    for seed in 0..8 {
        simulate(seed, |sim| async move {
            let (node, database) = database(&sim).await;
            for members in [&["log", "table", "extra"][..], &["table", "log"]] {
                assert!(regroup(&node, members).await.unwrap());
                assert!(!regroup(&node, members).await.unwrap());
                assert_eq!(node.get("extra").await.group.is_some(), members.len() == 3);
                let before = database.records.get();
                sim.sleep(Duration::from_secs(10)).await;
                assert!(database.records.get() > before && !database.has_failed.get());
            }
            node.drain("table").await;
            node.kill();
            takes_over_one_instant(&start(&sim, "b").await).await;
        });
    }
}

#[test]
fn a_node_that_is_lost_or_fenced_at_any_step_leaves_one_instant() {
    for step in 0..100 {
        simulate(step, |sim| async move {
            let (other, (node, database)) = (start(&sim, "b").await, database(&sim).await);
            begin_join(&node, step / 2).await;
            let zombie = if step % 2 == 0 {
                node.kill();
                None
            } else {
                Some(node)
            };
            takes_over_one_instant(&other).await;
            sim.sleep(Duration::from_secs(30)).await;
            assert_eq!(database.has_failed.get(), zombie.is_some(), "step {step}");
            other.force("extra").await;
            regroup(&other, &["log", "table", "extra"]).await.unwrap();
        });
    }
}

#[test]
fn a_restart_at_any_step_finds_the_old_group_or_the_new_one() {
    let mut joined = 0;
    for step in 0..50 {
        joined += u64::from(simulate(step, |sim| async move {
            let (node, _database) = database(&sim).await;
            begin_join(&node, step).await;
            node.kill();
            let node = start(&sim, "a").await;
            let mut groups = Vec::new();
            for name in ["log", "table", "extra"] {
                drop(node.connect(name).await.unwrap());
                groups.push(node.get(name).await.group);
            }
            assert!(
                groups[0].is_some() && groups[0] == groups[1],
                "step {step}: {groups:?}"
            );
            assert!(
                groups[2].is_none() || groups[2] == groups[0],
                "step {step}: {groups:?}"
            );
            groups[2].is_some()
        }));
    }
    assert!((1..50).contains(&joined), "{joined}");
}

#[test_attributes::tier(full, simulation)]
#[test]
fn an_outage_at_any_step_only_delays_the_client() {
    for step in 0..50 {
        simulate(step, |sim| async move {
            let (node, database) = database(&sim).await;
            begin_join(&node, step).await;
            sim.set_store_outage(None, true);
            sim.sleep(Duration::from_secs(60)).await;
            sim.set_store_outage(None, false);
            sim.sleep(Duration::from_secs(40)).await;
            let before = database.records.get();
            node.drain("table").await;
            sim.sleep(Duration::from_secs(1)).await;
            assert!(
                database.records.get() > before && !database.has_failed.get(),
                "step {step}"
            );
            assert!(node.get("log").await.group.is_some(), "step {step}");
        });
    }
}

#[test]
fn a_member_keeps_its_own_snapshots_and_generation() {
    simulate(1, |sim| async move {
        let (node, _) = database(&sim).await;
        node.snapshot("log", "both").await;
        let wanted = TakeSnapshotDocument {
            name: Some("own".to_owned()),
            request_id: None,
        };
        node.ask("table", |name, reply| {
            MemberRequest::TakeSnapshot(wanted, reply).about(name)
        })
        .await
        .unwrap();
        node.ask("table", |name, reply| {
            MemberRequest::DeleteSnapshot("both".to_owned(), reply).about(name)
        })
        .await
        .unwrap();
        assert_eq!(
            [node.snapshots("log").await, node.snapshots("table").await],
            [["both"], ["own"]]
        );
        let (other, how) = (
            start(&sim, "b").await,
            PromoteDocument {
                generation: Some(7),
                ..PromoteDocument::default()
            },
        );
        other
            .ask("table", |name, reply| {
                MemberRequest::Promote(how, reply).about(name)
            })
            .await
            .unwrap();
        assert_eq!(
            [
                other.get("log").await.generation,
                other.get("table").await.generation
            ],
            [0, 7]
        );
        assert_eq!(
            regroup(&node, &["log", "extra"]).await.unwrap_err().kind,
            ControlErrorKind::Conflict
        );
    });
}

#[test]
fn a_group_is_prepared_where_a_member_was_left_open_before_it_joined() {
    simulate(1, |sim| async move {
        let (left, owner) = (start(&sim, "a").await, start(&sim, "b").await);
        left.put("data", 1.0).await.unwrap();
        let how = PromoteDocument {
            generation: Some(9),
            ..PromoteDocument::default()
        };
        let promote = |name, reply| Request::Promote(name, how, reply);
        owner.ask("data", promote).await.unwrap();
        owner.put("root", 1.0).await.unwrap();
        assert!(regroup(&owner, &["root", "data"]).await.unwrap());
        assert_eq!(left.get("data").await.role, "read-write");
        assert_eq!(left.prepare("root").await.unwrap().role, "prepared");
    });
}
