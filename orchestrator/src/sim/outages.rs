//! Scripted control-plane outages, and what they may do to running VMs (protocol rule 33).

use futures_util::future::join_all;
use orchestrator_cluster::raft::AskError;

use super::*;

pub(super) const ALL: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

/// Each running instance: its VM, its node, and a number that changes when it reboots.
fn instances(play: &Play) -> Vec<(Name, NodeId, Option<usize>)> {
    let names = (0..MACHINES).map(|number| machine(number).name);
    let running = names.flat_map(|name| {
        play.stage
            .runs(&name)
            .into_iter()
            .map(move |node| (name.clone(), node))
    });
    running
        .map(|(name, node)| (name.clone(), node, play.stage.number(&name, node)))
        .collect()
}

fn pauses(play: &Play) -> usize {
    play.stage
        .told()
        .1
        .iter()
        .filter(|it| it.contains("the guard pauses"))
        .count()
}

/// Runs a script on a cluster whose VMs are all running, and returns the violations.
fn violations(planted: Planted, script: impl AsyncFn(&mut Play)) -> Vec<String> {
    let outcomes = script_seeds().map(|seed| {
        play_script(seed, planted, async |play| {
            play.set_up().await;
            play.wait(40, &[]).await;
            assert_eq!(instances(play).len() as u64, MACHINES);
            script(play).await;
        })
    });
    outcomes.flat_map(|(wrong, _)| wrong).collect()
}

fn check(script: impl AsyncFn(&mut Play)) {
    assert_eq!(violations(Planted::Nothing, script), [""; 0]);
}

#[test]
fn vms_run_without_a_quorum_while_the_store_confirms_them() {
    check(async |play| {
        let before = instances(play);
        for id in &ALL[1..] {
            play.kill(*id).await;
        }
        play.wait(60, &ALL).await;
        assert_eq!((instances(play), pauses(play)), (before.clone(), 0));
        play.stage.cut_store(&ALL);
        play.wait(6, &ALL).await;
        assert_eq!(instances(play), [], "neither witness is left");
        play.stage.cut_store(&[]);
        play.wait(4, &ALL).await;
        assert_eq!(instances(play), before);
        for id in ALL {
            play.start(id).await;
        }
        play.wait(30, &[]).await;
        assert_eq!(instances(play), before, "the quorum's return moved a VM");
    });
}

#[test]
fn a_rolling_restart_pauses_no_vm_even_without_the_store() {
    check(async |play| {
        let before = instances(play);
        play.stage.cut_store(&ALL);
        for id in ALL {
            play.stop(id, 300).await;
            play.wait(30, &[]).await;
            play.start(id).await;
            play.wait(5, &[]).await;
        }
        assert_eq!((instances(play), pauses(play)), (before, 0));
    });
}

/// The partition stands in for busy followers.
#[test]
fn a_read_succeeds_if_the_followers_answer_within_the_election_timeout() {
    check(async |play| {
        let id = play.able().voters().1.expect("a leader");
        let leader = play.nodes[&id].cluster.clone().expect("it runs");
        play.net.cut(&[id]);
        let (read, ()) = tokio::join!(leader.current(), async {
            // The shortest simulated election timeout is 650 ms.
            sleep(Duration::from_millis(620)).await;
            play.net.cut(&[]);
        });
        read.expect("the cluster has kept its quorum");
    });
}

/// Raft waits one heartbeat interval for an append. Here, neither the backlog nor its largest entry arrives in that time.
#[test]
fn a_follower_catches_up_over_a_slow_link() {
    check(async |play| {
        let follower = NodeId(3);
        play.stop(follower, 300).await;
        let leader = play.nodes[&NodeId(1)].cluster.clone().expect("it runs");
        let mut spec = register(0);
        spec.command_line = "x".repeat(2000);
        // The state refuses the duplicate, but the log keeps it. Concurrent commands share an entry.
        for concurrent in std::iter::repeat_n(5, 100).chain([100, 1]) {
            let commands = std::iter::repeat_n(Command::Create { spec: spec.clone() }, concurrent);
            let outcomes = join_all(commands.map(|it| leader.ask(None, it))).await;
            let is_refused = |it| matches!(it, Err(AskError::Refused(_)));
            assert!(outcomes.into_iter().all(is_refused));
        }
        play.net.throttle(follower);
        play.start(follower).await;
        play.wait(30, &[]).await;
        let cluster = play.nodes[&follower].cluster.as_ref().expect("it runs");
        cluster.current().await.expect("the follower has caught up");
    });
}

/// The partition stands in for the transfer of a large state: the new node knows the leader, and nothing else.
#[test]
fn a_node_joins_although_the_state_arrives_after_its_request_timed_out() {
    check(async |play| {
        let (node, address) = (NodeId(4), "4".to_owned());
        play.nodes.insert(node, Node::new(Planted::Nothing));
        play.start(node).await;
        let cluster = play.nodes[&node].cluster.clone().expect("it runs");
        let inviter = cluster.at(NodeId(1), "1").expect("a client");
        let place = Place { node, address };
        let admission = crate::daemon::request_admission(&cluster, &inviter, &place);
        let (admitted, ()) = tokio::join!(admission, async {
            while !cluster.is_member().await {
                sleep(Duration::from_millis(1)).await;
            }
            play.net.cut(&[node]);
            sleep(Duration::from_secs(31)).await;
            assert!(cluster.voters().1.is_some() && cluster.addresses().is_empty());
            play.net.cut(&[]);
        });
        assert_eq!(admitted.map_err(|it| it.to_string()), Ok(()));
        play.wait(20, &[]).await;
        let state = cluster.current().await.expect("the node has caught up");
        assert!(state.look(|it| it.nodes.contains_key(&node)));
    });
}

#[test]
fn vms_fail_over_once_the_maintenance_window_ends() {
    check(async |play| {
        let (vm, node, _) = instances(play).remove(0);
        play.stop(node, 100).await;
        play.wait(99, &[]).await;
        assert_eq!(play.stage.runs(&vm), [node]);
        play.wait(70, &[node]).await;
        assert!(matches!(play.stage.runs(&vm)[..], [now] if now != node));
        play.start(node).await;
    });
}

#[test]
fn a_paused_vm_that_no_other_node_took_resumes() {
    check(async |play| {
        let before = instances(play);
        let (vm, node, _) = before[0].clone();
        play.net.cut(&[node]);
        play.stage.cut_store(&[node]);
        play.wait(4, &[node]).await;
        // Both in one entry, so that neither starts to migrate its VMs to the other.
        let cluster = play.able();
        let others = ALL.into_iter().filter(|it| *it != node);
        let drains = others.map(|node| {
            cluster.ask(
                None,
                Command::Drain {
                    node,
                    is_draining: true,
                },
            )
        });
        futures_util::future::try_join_all(drains)
            .await
            .expect("two nodes are a quorum");
        play.wait(30, &[node]).await;
        assert_eq!(play.stage.runs(&vm), []);
        assert!(
            cluster
                .known()
                .look(|state| state.vms[&vm].placement.is_none())
        );
        play.net.cut(&[]);
        play.wait(20, &[]).await;
        assert_eq!(instances(play)[0], before[0]);
    });
}

#[test]
fn stopping_a_vm_on_a_partitioned_node_really_stops_it() {
    check(async |play| {
        let (vm, node, _) = instances(play).remove(0);
        play.net.cut(&[node]);
        play.wait(4, &[node]).await;
        assert!(play.ask(want(vm.clone(), Wanted::Stopped)).await);
        play.wait(40, &[node]).await;
        assert_eq!(play.stage.runs(&vm), []);
        play.net.cut(&[]);
    });
}

/// The worst case: the old node renews its lease until the failover begins, and never learns that it was fenced.
async fn lose_the_store_as_the_failover_begins(play: &mut Play) {
    let (vm, node, _) = instances(play).remove(0);
    play.net.cut(&[node]);
    let cluster = play.able();
    while !cluster.known().look(|state| state.nodes[&node].is_lost) {
        play.stage.silence(node);
        sleep(Duration::from_millis(1)).await;
    }
    assert_eq!(play.stage.runs(&vm), [node]);
    play.stage.cut_store(&[node]);
    play.wait(50, &[node]).await;
    assert!(matches!(play.stage.runs(&vm)[..], [now] if now != node));
    play.net.cut(&[]);
    play.stage.cut_store(&[]);
}

#[test]
fn a_failover_waits_out_the_store_lease_of_a_slow_clock() {
    check(lose_the_store_as_the_failover_begins);
    let wrong = violations(Planted::SlowClock, lose_the_store_as_the_failover_begins);
    assert!(
        wrong.iter().any(|it| it.contains("runs on")),
        "excessive drift goes unnoticed"
    );
}

#[test_attributes::tier(full, simulation)]
#[test]
fn a_store_that_confirms_a_fenced_node_is_found() {
    find(Planted::StaleRoot, |it| it.contains("runs on"));
}

#[test]
fn a_restarted_leader_reads_the_writes_that_it_acknowledged() {
    check(async |play| {
        for value in 100..105 {
            let mut clusters = play.nodes.values().filter_map(|it| it.cluster.clone());
            let leader = clusters.find(Cluster::is_leader).expect("a leader");
            let (id, spec) = (leader.me, machine(value));
            let name = spec.name.clone();
            leader
                .ask(None, Command::Create { spec })
                .await
                .expect("acknowledged");
            play.kill(id).await;
            play.start(id).await;
            let restarted = play.nodes[&id].cluster.clone().expect("it runs");
            let replica = restarted.current().await.expect("it has a quorum");
            assert!(replica.look(|state| state.vms.contains_key(&name)));
            play.wait(5, &[]).await;
        }
    });
}

/// A node's request to open a disk is delayed until the VM has failed over and runs elsewhere.
async fn open_a_disk_after_the_failover(play: &mut Play) {
    let (vm, node, _) = instances(play).remove(0);
    let others = instances(play).into_iter().skip(1);
    for (other, ..) in others {
        assert!(play.ask(want(other, Wanted::Stopped)).await);
    }
    play.wait(60, &[]).await;
    play.stage
        .set_latency(Some(30_000 + play.chance.below(500)));
    play.stage.crash(&vm);
    play.wait(8, &[]).await;
    play.stage.set_latency(Some(20));
    play.net.cut(&[node]);
    play.wait(40, &[node]).await;
    play.net.cut(&[]);
}

#[test_attributes::tier(full, simulation)]
#[test]
fn volumes_that_are_given_to_anybody_are_found() {
    check(open_a_disk_after_the_failover);
    let wrong = violations(Planted::NoFence, open_a_disk_after_the_failover);
    assert!(wrong.iter().any(|it| it.contains("loses")), "{wrong:?}");
}

#[test]
fn forwarded_requests_follow_a_new_leader() {
    check(async |play| {
        let follower = ALL
            .iter()
            .filter_map(|it| play.nodes[it].cluster.clone())
            .find(|it| !it.is_leader())
            .unwrap();
        let leader = follower.voters().1.unwrap();
        follower.current().await.unwrap();
        play.net.cut(&[leader]);
        let warn = Command::Warn {
            vm: machine(0).name,
            what: "a write".to_owned(),
        };
        let requests = Box::pin(futures_util::future::try_join(
            follower.current(),
            follower.ask(Some("id".to_owned()), warn),
        ));
        timeout(Duration::from_secs(10), requests)
            .await
            .unwrap()
            .unwrap();
        play.stage.silence(leader);
        play.net.cut(&[]);
    });
}

#[test]
fn a_short_loss_of_the_quorum_fails_no_vm() {
    check(async |play| {
        play.stage.set_latency(Some(20));
        for (round, wanted) in (0..8).zip([Wanted::Suspended, Wanted::Running].into_iter().cycle())
        {
            for number in 0..MACHINES {
                assert!(play.ask(want(machine(number).name, wanted)).await);
            }
            sleep(Duration::from_millis(10 * round)).await;
            let leader = play.able().voters().1.unwrap();
            play.net.cut(&[leader]);
            sleep(Duration::from_millis(900)).await;
            play.net.cut(&[]);
            play.wait(20, &[]).await;
            let events = play.able().known().look(|state| state.events.clone());
            let failure = events
                .iter()
                .find(|it| it.what.contains("cluster is unavailable"));
            assert!(failure.is_none(), "{failure:?}");
        }
    });
}

#[test]
fn followers_read_while_a_drained_leader_hands_over() {
    check(async |play| {
        play.stage.set_latency(Some(20));
        let leader = play.able().voters().1.unwrap();
        let clusters = play.nodes.values().filter_map(|it| it.cluster.clone());
        let readers = join_all(clusters.map(async |cluster| {
            while [None, Some(leader)].contains(&cluster.voters().1) {
                cluster.current().await.expect("there is a quorum");
                sleep(Duration::from_millis(1)).await;
            }
        }));
        let drain = Command::Drain {
            node: leader,
            is_draining: true,
        };
        // The simulated store fails some migrations, and only another drain retries them.
        let drains = async {
            while play.able().known().look(|it| it.on(leader).count()) > 0 {
                play.ask(drain.clone()).await;
                sleep(Duration::from_secs(1)).await;
            }
        };
        let both = async { tokio::join!(readers, drains) };
        let both = timeout(Duration::from_secs(60), both).await;
        both.expect("another node leads");
    });
}

/// An entry is always in flight, so the successor's log lags unless the leader pauses.
#[test]
fn a_drained_leader_hands_over_under_constant_writes() {
    check(async |play| {
        let node = play.able().voters().1.unwrap();
        for number in 0..MACHINES {
            assert!(play.ask(want(machine(number).name, Wanted::Stopped)).await);
        }
        play.wait(30, &[]).await;
        let is_draining = true;
        let drain = Command::Drain { node, is_draining };
        let deadline = Instant::now() + Duration::from_secs(3);
        let clusters = play.nodes.values().filter_map(|it| it.cluster.clone());
        join_all(clusters.map(async |cluster| {
            while [None, Some(node)].contains(&cluster.voters().1) {
                let written = timeout(Duration::from_secs(1), cluster.ask(None, drain.clone()));
                written.await.expect("a short wait").expect("written");
                assert!(Instant::now() < deadline, "the drained node still leads");
            }
        }))
        .await;
    });
}

#[test]
fn a_paused_leader_writes_again_if_no_successor_campaigns() {
    check(async |play| {
        let node = play.able().voters().1.unwrap();
        let leader = play.nodes[&node].cluster.clone().expect("it runs");
        leader.pause_writes().await.expect("paused");
        let began = Instant::now();
        assert!(play.ask(want(machine(0).name, Wanted::Running)).await);
        assert_eq!(began.elapsed().as_secs(), 2);
        assert_eq!(leader.voters().1, Some(node));
    });
}

#[test]
fn a_drained_leader_hands_over_and_its_shutdown_interrupts_nothing() {
    let (wrong, _) = play_script(0, Planted::Nothing, async |play| {
        play.stage.set_latency(Some(20));
        play.set_up().await;
        let leader = play.able().voters().1.unwrap();
        assert!(
            play.ask(Command::Drain {
                node: leader,
                is_draining: true
            })
            .await
        );
        play.wait(30, &[]).await;
        let successor = play.able().voters().1.unwrap();
        assert_ne!(successor, leader);
        play.switch_off(leader).await;
        let began = Instant::now();
        assert!(play.ask(want(machine(0).name, Wanted::Running)).await);
        assert!(began.elapsed() < Duration::from_millis(500));
        assert_eq!(play.able().voters().1, Some(successor));
        play.heal().await;
    });
    assert_eq!(wrong, [""; 0]);
}
