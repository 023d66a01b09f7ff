mod quota;
mod recovery;
mod resource;
mod team;

use blixard_api::resources::WhyNot;

use super::*;
use crate::scheduler::reconcile::missing;
use crate::scheduler::{self, choose, plan};

const A: NodeId = NodeId(1);
const B: NodeId = NodeId(2);

fn name(text: &str) -> Name {
    text.parse().expect("a name")
}

fn spec(text: &str, memory_mb: u64) -> VmSpec {
    let document = serde_json::json!({
        "name": text, "memory_mb": memory_mb, "disks": [{"name": text}],
    });
    serde_json::from_value(document).expect("a machine")
}

fn ask(state: &mut State, command: Command) -> Outcome {
    state.apply(&Request {
        id: None,
        at_ms: 7,
        command,
    })
}

fn cluster(nodes: &[(NodeId, &str, u64)]) -> State {
    let mut state = State::default();
    for (node, text, memory_mb) in nodes {
        let resources = Resources {
            cpus: 2,
            memory_mb: *memory_mb,
        };
        let join = Command::Join {
            node: *node,
            name: name(text),
            resources,
            labels: Labels::from([(name("zone"), name(text))]),
            taints: BTreeSet::new(),
            schema: 1,
        };
        ask(&mut state, join).expect("joined");
    }
    state
}

/// Applies the commands that the reconciler currently proposes.
fn settle(state: &mut State) {
    for command in missing(state) {
        ask(state, command).expect("as decided");
    }
}

fn report(state: &mut State, text: &str, found: Found) -> Outcome {
    let vm = name(text);
    let placement = state.vms[&vm].placement.expect("placed");
    let generation = placement.generation;
    ask(
        state,
        Command::Report {
            vm,
            generation,
            found,
        },
    )
}

fn want(state: &mut State, text: &str, wanted: Wanted) -> Outcome {
    let vm = name(text);
    ask(
        state,
        Command::Want {
            vm,
            wanted,
            at_once: false,
        },
    )
}

#[test]
fn a_machine_runs_sleeps_and_wakes_where_it_is_warm() {
    let mut state = cluster(&[(A, "a", 4096), (B, "b", 8192)]);
    ask(
        &mut state,
        Command::Create {
            spec: spec("web", 512),
        },
    )
    .expect("created");
    settle(&mut state);
    let vm = &state.vms[&name("web")];
    // Node B has more free memory.
    assert_eq!(vm.placement.map(|it| it.node), Some(B));
    assert_eq!(vm.phase, Phase::Starting);
    report(&mut state, "web", Found::Running).expect("it runs");
    want(&mut state, "web", Wanted::Asleep).expect("it may sleep");
    assert_eq!(missing(&state), [], "its node is asked");
    report(&mut state, "web", Found::Asleep).expect("it sleeps");
    let vm = &state.vms[&name("web")];
    assert_eq!((vm.placement, vm.last_node), (None, Some(B)));
    assert_eq!(state.taken(B), Resources::default());

    // Give the warm cache to the node with less free memory.
    state.vms.get_mut(&name("web")).expect("there").last_node = Some(A);
    want(&mut state, "web", Wanted::Running).expect("it wakes");
    settle(&mut state);
    assert_eq!(state.vms[&name("web")].placement.map(|it| it.node), Some(A));
}

#[test]
fn a_fork_goes_where_the_machine_is_that_it_begins_as() {
    let mut state = cluster(&[(A, "a", 5000), (B, "b", 8192)]);
    let web = spec("web", 4000);
    let create = |spec| Command::Create { spec };
    ask(&mut state, create(web.clone())).expect("created");
    settle(&mut state);
    let fork = web.fork(&name("fork"), None).expect("a fork");
    ask(&mut state, create(fork)).expect("created");
    settle(&mut state);
    // The fork joins its parent on B, although A now has more free memory.
    let fork = &state.vms[&name("fork")];
    assert_eq!(fork.placement.map(|it| it.node), Some(B));
}

#[test]
fn a_node_is_never_promised_twice() {
    let mut state = cluster(&[(A, "a", 1000)]);
    for text in ["one", "two"] {
        let spec = spec(text, 600);
        ask(&mut state, Command::Create { spec }).expect("created");
    }
    // Two placements that were decided independently.
    let place = |text| Command::Place {
        vm: name(text),
        node: A,
    };
    let outcomes = [place("one"), place("two")].map(|it| ask(&mut state, it));
    assert!(outcomes[0].is_ok());
    assert_eq!(outcomes[1], Err(Refused::Stale(name("two"))));
    let verdict = &plan(&state, &state.vms[&name("two")]).nodes[0];
    let why = WhyNot::Memory {
        wanted: 600,
        free: 400,
    };
    assert_eq!(verdict.why_not, Some(why));
    // There is room once the other one has stopped.
    want(&mut state, "one", Wanted::Stopped).expect("it may");
    report(&mut state, "one", Found::Stopped).expect("it did");
    settle(&mut state);
    assert!(state.vms[&name("two")].placement.is_some());
}

/// All VMs await placement at once, and must not all go to the node with the most free memory.
#[test]
fn machines_that_come_together_are_spread() {
    let mut state = cluster(&[(A, "a", 5000), (B, "b", 4900)]);
    for text in ["one", "two", "three", "four"] {
        let spec = spec(text, 500);
        ask(&mut state, Command::Create { spec }).expect("created");
    }
    settle(&mut state);
    settle(&mut state);
    assert_eq!((state.on(A).count(), state.on(B).count()), (2, 2));
}

#[test]
fn a_request_that_is_repeated_is_answered_and_not_done() {
    let mut state = cluster(&[(A, "a", 1000)]);
    let request = Request {
        id: Some("7f3e".to_owned()),
        at_ms: 1,
        command: Command::Create {
            spec: spec("web", 100),
        },
    };
    let first = state.apply(&request);
    let revision = state.revision;
    assert_eq!(state.apply(&request), first);
    assert_eq!(state.revision, revision);
    let other = Request {
        id: Some("7f3f".to_owned()),
        ..request
    };
    assert_eq!(state.apply(&other), Err(Refused::Exists(name("web"))));
}

#[test]
fn who_had_a_machine_before_is_not_heard() {
    let mut state = cluster(&[(A, "a", 1000)]);
    let spec = spec("web", 100);
    ask(&mut state, Command::Create { spec }).expect("created");
    settle(&mut state);
    let old = state.vms[&name("web")]
        .placement
        .expect("placed")
        .generation;
    want(&mut state, "web", Wanted::Stopped).expect("it may");
    report(&mut state, "web", Found::Stopped).expect("it did");
    want(&mut state, "web", Wanted::Running).expect("it may");
    settle(&mut state);
    let late = Command::Report {
        vm: name("web"),
        generation: old,
        found: Found::Stopped,
    };
    assert_eq!(ask(&mut state, late), Err(Refused::Stale(name("web"))));
    assert_eq!(state.vms[&name("web")].phase, Phase::Starting);
}

#[test]
fn a_disk_has_one_machine_and_goes_with_it() {
    let mut state = cluster(&[(A, "a", 1000)]);
    let first = spec("web", 100);
    let thief = VmSpec {
        name: name("thief"),
        ..first.clone()
    };
    ask(&mut state, Command::Create { spec: first }).expect("created");
    let refused = ask(&mut state, Command::Create { spec: thief });
    assert!(matches!(refused, Err(Refused::DiskTaken { .. })));
    want(&mut state, "web", Wanted::Deleted).expect("it may");
    let back = want(&mut state, "web", Wanted::Running);
    assert_eq!(back, Err(Refused::Deleted(name("web"))));
    // A node must clean up the VM's resources, even though it never ran.
    settle(&mut state);
    report(&mut state, "web", Found::Gone).expect("deleted");
    assert!(state.vms.is_empty());
}

#[test]
fn a_guest_that_powers_itself_off_stays_off() {
    let mut state = cluster(&[(A, "a", 1000)]);
    let spec = spec("web", 100);
    ask(&mut state, Command::Create { spec }).expect("created");
    settle(&mut state);
    report(&mut state, "web", Found::PoweredOff).expect("it did");
    assert_eq!(missing(&state), []);
    assert_eq!(state.vms[&name("web")].wanted, Wanted::Stopped);
}

#[test]
fn a_machine_that_restarts_runs_again_also_when_its_node_is_lost_meanwhile() {
    let mut state = cluster(&[(A, "a", 4096), (B, "b", 1000)]);
    let create = Command::Create {
        spec: spec("web", 512),
    };
    ask(&mut state, create).expect("created");
    let restart = Command::Restart {
        vm: name("web"),
        at_once: false,
        next: None,
    };
    for found in [Some(Found::Stopped), Some(Found::PoweredOff), None] {
        settle(&mut state);
        report(&mut state, "web", Found::Running).expect("it runs");
        ask(&mut state, restart.clone()).expect("it may");
        assert_eq!(state.vms[&name("web")].wanted, Wanted::Stopped);
        match found {
            Some(found) => report(&mut state, "web", found).expect("it has stopped"),
            None => {
                let lost = Command::Hear {
                    node: A,
                    is_lost: true,
                };
                ask(&mut state, lost).expect("nobody hears it");
                let vm = name("web");
                ask(&mut state, Command::Evict { vm, node: A }).expect("it is lost")
            }
        };
        let web = &state.vms[&name("web")];
        assert_eq!((web.wanted, web.phase), (Wanted::Running, Phase::Waiting));
    }
    // A stop overrides a restart in progress.
    settle(&mut state);
    ask(&mut state, restart).expect("it may");
    want(&mut state, "web", Wanted::Stopped).expect("it may");
    report(&mut state, "web", Found::Stopped).expect("it has stopped");
    assert_eq!(state.vms[&name("web")].phase, Phase::Stopped);
}

#[test]
fn a_machine_that_restarts_is_another_by_then_if_nobody_has_taken_what_it_needs() {
    let mut state = cluster(&[(A, "a", 4096)]);
    for text in ["web", "ci"] {
        let spec = spec(text, 500);
        ask(&mut state, Command::Create { spec }).expect("created");
        settle(&mut state);
        report(&mut state, text, Found::Running).expect("it runs");
    }
    let larger = spec("web", 1000);
    let restart = |next: &VmSpec| Command::Restart {
        vm: name("web"),
        at_once: false,
        next: Some(Box::new(next.clone())),
    };
    ask(&mut state, restart(&larger)).expect("it may");
    // The old memory reservation stays while the VM is still running.
    assert_eq!(state.taken(A).memory_mb, 1000);
    // A sleep that began before the restart completes now.
    report(&mut state, "web", Found::Asleep).expect("it has ended");
    let web = &state.vms[&name("web")];
    assert_eq!((&web.spec, web.phase), (&larger, Phase::Waiting));
    settle(&mut state);
    assert_eq!(state.taken(A).memory_mb, 1500);

    let mut thief = spec("web", 500);
    thief.disks = spec("ci", 500).disks;
    let refused = ask(&mut state, restart(&thief));
    assert!(
        matches!(refused, Err(Refused::DiskTaken { .. })),
        "{refused:?}"
    );
}

#[test]
fn what_keeps_a_machine_on_a_node_that_is_to_be_empty_is_said() {
    let mut state = cluster(&[(A, "a", 4096), (B, "b", 1000)]);
    let create = Command::Create {
        spec: spec("web", 3000),
    };
    ask(&mut state, create).expect("created");
    settle(&mut state);
    report(&mut state, "web", Found::Running).expect("it runs");
    let web = &state.vms[&name("web")];
    // The VM's own reservation does not count against it.
    let there = plan(&state, web).nodes[0].clone();
    assert_eq!((there.node, there.why_not), (A, None));
    let why = scheduler::stuck(&state, web).expect("there is no room");
    assert!(why.contains("b: 3000 MB"), "{why}");
    let left = |state: &State| state.left_on(A).count();
    assert_eq!(left(&state), 1);
    report(&mut state, "web", Found::Stopped).expect("it has stopped");
    assert_eq!(left(&state), 0);
}

#[test]
fn an_invitation_is_for_one_node_and_for_a_while() {
    let mut state = State::default();
    let hash = "secret".to_owned();
    let at = |at_ms, command| Request {
        id: None,
        at_ms,
        command,
    };
    let invite = Command::Invite {
        hash: hash.clone(),
        until_ms: 100,
    };
    state.apply(&at(1, invite)).expect("anybody may");
    let admit = |hash: &str, node| Command::Admit {
        hash: hash.to_owned(),
        node,
    };
    assert_eq!(
        state.apply(&at(2, admit("guess", A))),
        Err(Refused::NotInvited)
    );
    state.apply(&at(3, admit(&hash, A))).expect("invited");
    // The same node retries after a lost response.
    state.apply(&at(4, admit(&hash, A))).expect("the same one");
    assert_eq!(
        state.apply(&at(5, admit(&hash, B))),
        Err(Refused::NotInvited)
    );
    assert_eq!(
        state.apply(&at(100, admit(&hash, A))),
        Err(Refused::NotInvited)
    );
}

#[test]
fn a_lost_node_loses_its_machines_and_one_that_is_heard_does_not() {
    let mut state = cluster(&[(A, "a", 4096), (B, "b", 2048)]);
    let spec = spec("web", 512);
    ask(&mut state, Command::Create { spec }).expect("created");
    settle(&mut state);
    report(&mut state, "web", Found::Running).expect("it runs");
    let vm = name("web");
    let evict = Command::Evict {
        vm: vm.clone(),
        node: A,
    };
    assert_eq!(ask(&mut state, evict), Err(Refused::Stale(vm.clone())));
    let hear = |node, is_lost| Command::Hear { node, is_lost };
    ask(&mut state, hear(A, true)).expect("silent");
    settle(&mut state);
    settle(&mut state);
    let placement = state.vms[&vm].placement.expect("placed again");
    assert_eq!((placement.node, placement.generation), (B, Generation(2)));
    // Node B fails too, which leaves no node for the VM.
    ask(&mut state, hear(B, true)).expect("silent");
    settle(&mut state);
    assert_eq!(missing(&state), []);
    ask(&mut state, hear(A, false)).expect("back");
    settle(&mut state);
    assert_eq!(state.vms[&vm].placement.map(|it| it.node), Some(A));
}

#[test]
fn a_node_that_cannot_have_the_disks_is_not_asked_again_until_somebody_asks() {
    let mut state = cluster(&[(A, "a", 4096), (B, "b", 2048)]);
    let spec = spec("web", 512);
    ask(&mut state, Command::Create { spec }).expect("created");
    settle(&mut state);
    let why = "writes that nobody else has".to_owned();
    report(&mut state, "web", Found::Unfit { why: why.clone() }).expect("told");
    settle(&mut state);
    assert_eq!(state.vms[&name("web")].placement.map(|it| it.node), Some(B));
    let verdict = &plan(&state, &state.vms[&name("web")]).nodes[1];
    assert_eq!(verdict.why_not, Some(WhyNot::Unfit(why)));
    want(&mut state, "web", Wanted::Stopped).expect("it may");
    assert!(state.vms[&name("web")].unfit.is_empty());
}

#[test]
fn a_node_leaves_only_without_machines() {
    let mut state = cluster(&[(A, "a", 4096)]);
    let spec = spec("web", 512);
    ask(&mut state, Command::Create { spec }).expect("created");
    settle(&mut state);
    let leave = || Command::Leave { node: A };
    assert_eq!(
        ask(&mut state, leave()),
        Err(Refused::HasMachines(name("a")))
    );
    want(&mut state, "web", Wanted::Asleep).expect("it may");
    report(&mut state, "web", Found::Asleep).expect("it does");
    ask(&mut state, leave()).expect("it may");
    assert_eq!(state.vms[&name("web")].last_node, None);
}

fn running(nodes: &[(NodeId, &str, u64)]) -> State {
    let mut state = cluster(nodes);
    let spec = spec("web", 512);
    ask(&mut state, Command::Create { spec }).expect("created");
    settle(&mut state);
    report(&mut state, "web", Found::Running).expect("it runs");
    state
}

fn moving(state: &mut State, generation: u64, step: Moving) -> Outcome {
    let vm = name("web");
    let generation = Generation(generation);
    ask(
        state,
        Command::Moving {
            vm,
            generation,
            step,
        },
    )
}

#[test]
fn a_machine_that_moves_has_room_on_both_and_ends_on_one() {
    let mut state = running(&[(A, "a", 1024), (B, "b", 600)]);
    let vm = name("web");
    let migrate = |node| Command::Migrate {
        vm: name("web"),
        node,
        downtime_max_ms: 300,
    };
    assert!(ask(&mut state, migrate(A)).is_err(), "it is there");
    ask(&mut state, migrate(B)).expect("there is room");
    assert_eq!(
        (state.taken(A).memory_mb, state.taken(B).memory_mb),
        (512, 512)
    );
    assert!(ask(&mut state, migrate(B)).is_err(), "it moves already");
    moving(&mut state, 2, Moving::Ready).expect("it is waited for");
    moving(&mut state, 2, Moving::HandOver).expect("it goes over");
    let placement = state.vms[&vm].placement.expect("placed");
    assert_eq!((placement.node, placement.generation), (B, Generation(2)));
    assert_eq!(state.taken(A), Resources::default());
    // A failure reported after the handover does not take the VM from the target.
    let late = moving(&mut state, 2, Moving::Failed { why: String::new() });
    assert_eq!(late, Err(Refused::Stale(vm)));
}

#[test]
fn a_machine_stays_if_its_move_fails_or_somebody_stops_it() {
    let mut state = running(&[(A, "a", 1024), (B, "b", 600)]);
    let vm = name("web");
    let to_b = || Command::Migrate {
        vm: name("web"),
        node: B,
        downtime_max_ms: 300,
    };
    ask(&mut state, to_b()).expect("there is room");
    ask(
        &mut state,
        Command::Hear {
            node: B,
            is_lost: true,
        },
    )
    .expect("silent");
    settle(&mut state);
    assert_eq!(state.vms[&vm].moving, None);
    assert_eq!(state.vms[&vm].placement.map(|it| it.node), Some(A));
    ask(
        &mut state,
        Command::Hear {
            node: B,
            is_lost: false,
        },
    )
    .expect("back");
    ask(&mut state, to_b()).expect("again");
    want(&mut state, "web", Wanted::Stopped).expect("it may");
    let late = moving(&mut state, 3, Moving::HandOver);
    assert_eq!(late, Err(Refused::Stale(vm)));
}

#[test]
fn a_node_that_is_to_be_empty_sends_its_machines_away_and_takes_none() {
    let mut state = running(&[(A, "a", 1024), (B, "b", 600)]);
    let drain = Command::Drain {
        node: A,
        is_draining: true,
    };
    ask(&mut state, drain).expect("it is there");
    let vm = name("web");
    let migrate = Command::Migrate {
        vm,
        node: B,
        downtime_max_ms: 300,
    };
    assert_eq!(missing(&state), [migrate]);
    settle(&mut state);
    assert_eq!(missing(&state), [], "it is on its way");
    moving(
        &mut state,
        2,
        Moving::Failed {
            why: "no".to_owned(),
        },
    )
    .expect("told");
    assert_eq!(missing(&state), [], "not again by itself");
    let spec = spec("other", 600);
    ask(&mut state, Command::Create { spec }).expect("created");
    settle(&mut state);
    assert_eq!(
        state.vms[&name("other")].placement.map(|it| it.node),
        Some(B)
    );
}

fn suspended(state: &mut State) -> Memory {
    want(state, "web", Wanted::Suspended).expect("it runs");
    assert_eq!(state.vms[&name("web")].phase, Phase::Stopping);
    let memory = Memory {
        bytes: 5000,
        cuts: BTreeMap::from([(name("web"), 3)]),
    };
    let keep = Command::Keep {
        vm: name("web"),
        generation: Generation(1),
        memory: memory.clone(),
    };
    ask(state, keep).expect("it is here");
    report(state, "web", Found::Suspended).expect("it is");
    assert!(!state.outgrows_memory(&state.vms[&name("web")].spec));
    assert!(state.outgrows_memory(&spec("web", 4711)));
    memory
}

/// Otherwise the VM would wait for all its memory to be uploaded and downloaded again.
#[test]
fn one_that_is_needed_again_is_not_suspended_any_more() {
    let mut state = running(&[(A, "a", 1024)]);
    state.schema = SCHEMA;
    want(&mut state, "web", Wanted::Suspended).expect("it runs");
    want(&mut state, "web", Wanted::Running).expect("it may");
    let keep = Command::Keep {
        vm: name("web"),
        generation: Generation(1),
        memory: Memory {
            bytes: 5000,
            cuts: BTreeMap::new(),
        },
    };
    assert_eq!(ask(&mut state, keep), Err(Refused::Stale(name("web"))));
}

#[test]
fn a_node_that_was_away_learns_which_of_its_machines_were_deleted() {
    let mut state = running(&[(A, "a", 1024), (B, "b", 1024)]);
    state.schema = SCHEMA;
    let here = state.vms[&name("web")].placement.expect("it runs");
    assert!(!state.has_deleted(&name("web"), here.generation));
    want(&mut state, "web", Wanted::Deleted).expect("it may");
    report(&mut state, "web", Found::Gone).expect("it is");
    assert!(state.has_deleted(&name("web"), here.generation));
    assert!(!state.has_deleted(&name("other"), here.generation));
    // A generation that this state has never issued does not count as deleted.
    let later = Generation(here.generation.0 + 1000);
    assert!(!state.has_deleted(&name("web"), later));
}

/// A second attempt to resume must boot instead, because the first may have written to the disks.
#[test]
fn a_memory_is_called_back_once_and_only_where_its_machine_is() {
    let mut state = running(&[(A, "a", 1024)]);
    let memory = suspended(&mut state);
    assert_eq!(missing(&state), [], "it rests");
    want(&mut state, "web", Wanted::Running).expect("it may");
    settle(&mut state);
    let vm = name("web");
    assert_eq!(state.vms[&vm].memory, Some(memory));
    let recall = |generation| Command::Recall {
        vm: name("web"),
        generation: Generation(generation),
    };
    let stale = Err(Refused::Stale(vm));
    assert_eq!(ask(&mut state, recall(1)), stale);
    ask(&mut state, recall(2)).expect("it is here");
    assert_eq!(ask(&mut state, recall(2)), stale);
}

#[test]
fn a_memory_that_nobody_wants_any_more_is_brought_away() {
    let mut state = running(&[(A, "a", 1024)]);
    suspended(&mut state);
    want(&mut state, "web", Wanted::Stopped).expect("it may");
    settle(&mut state);
    assert!(state.vms[&name("web")].placement.is_some());
    report(&mut state, "web", Found::Stopped).expect("it is gone");
    assert_eq!(missing(&state), []);
    assert_eq!(state.vms[&name("web")].memory, None);
    let refused = want(&mut state, "web", Wanted::Suspended);
    assert_eq!(refused, Err(Refused::NotRunning(name("web"))));
}

#[test]
fn who_comes_wakes_a_machine_that_rests_and_none_that_was_stopped() {
    let mut state = running(&[(A, "a", 1024)]);
    let wake = || Command::Wake { vm: name("web") };
    suspended(&mut state);
    ask(&mut state, wake()).expect("it rests");
    settle(&mut state);
    report(&mut state, "web", Found::Running).expect("it runs");
    want(&mut state, "web", Wanted::Stopped).expect("it may");
    assert_eq!(ask(&mut state, wake()), Err(Refused::Stale(name("web"))));
}

/// A placement that only releases disks skips the capacity check, so the VM must not start on it.
#[test]
fn a_place_to_let_go_is_no_place_to_run() {
    let mut state = running(&[(A, "a", 1024)]);
    want(&mut state, "web", Wanted::Stopped).expect("it may");
    report(&mut state, "web", Found::Stopped).expect("it did");
    let other = spec("other", 1000);
    ask(&mut state, Command::Create { spec: other }).expect("created");
    settle(&mut state);
    want(&mut state, "web", Wanted::Asleep).expect("it may");
    settle(&mut state);
    assert!(state.vms[&name("web")].placement.is_some());
    want(&mut state, "web", Wanted::Running).expect("it may");
    assert_eq!(missing(&state), [], "there is no room");
    assert_eq!(state.vms[&name("web")].placement, None);
}

#[test]
fn a_machine_rests_as_its_spec_says_and_only_undisturbed() {
    let mut state = running(&[(A, "a", 1024)]);
    let rest = |generation| Command::Rest {
        vm: name("web"),
        generation: Generation(generation),
    };
    let stale = Err(Refused::Stale(name("web")));
    assert_eq!(ask(&mut state, rest(1)), stale, "its spec says nothing");
    let vm = state.vms.get_mut(&name("web")).expect("there");
    vm.spec.idle = Some(blixard_api::model::Idle {
        after_s: 10,
        then: blixard_api::model::Rest::Sleep,
    });
    assert_eq!(ask(&mut state, rest(0)), stale, "that one was before");
    ask(&mut state, rest(1)).expect("idle");
    assert_eq!(state.vms[&name("web")].wanted, Wanted::Asleep);
    assert_eq!(ask(&mut state, rest(1)), stale, "once");
}

#[test]
fn machines_go_where_their_labels_say() {
    let mut state = cluster(&[(A, "a", 4096), (B, "b", 2048)]);
    let machine = |text: &str, place: serde_json::Value| {
        let document = serde_json::json!({
            "name": text, "disks": [{"name": text}], "labels": {"app": "web"}, "place": place,
        });
        serde_json::from_value::<VmSpec>(document).expect("a machine")
    };
    let mut placed = |text: &str, place| {
        let spec = machine(text, place);
        ask(&mut state, Command::Create { spec }).expect("created");
        settle(&mut state);
        let verdicts = plan(&state, &state.vms[&name(text)]).nodes;
        let on = state.vms[&name(text)].placement.map(|it| it.node);
        (on, verdicts[0].why_not.clone())
    };
    let apart = || serde_json::json!({"apart": {"app": "web"}});
    assert_eq!(placed("one", apart()).0, Some(A));
    assert_eq!(placed("two", apart()).0, Some(B));
    let (nowhere, why) = placed("three", apart());
    assert_eq!((nowhere, why), (None, Some(WhyNot::Apart(name("one")))));
    let on = serde_json::json!({"on": {"zone": "b"}});
    assert_eq!(placed("four", on).0, Some(B));
    let (nowhere, why) = placed("five", serde_json::json!({"on": {"zone": "c"}}));
    let missing = Some(WhyNot::Label("zone=c".to_owned()));
    assert_eq!((nowhere, why), (None, missing));
}

fn any_spec(text: &str, pick: &mut impl FnMut(u64) -> u64) -> VmSpec {
    let memory_mb = 100 * (1 + pick(9));
    let place = match pick(5) {
        0 => serde_json::json!({"near": {"app": "a"}}),
        1 => serde_json::json!({"apart": {"app": "b"}}),
        2 => serde_json::json!({"on": {"zone": "a"}}),
        _ => serde_json::json!({}),
    };
    let app = ["a", "b"][usize::from(pick(2) == 0)];
    let document = serde_json::json!({
        "name": text, "memory_mb": memory_mb, "disks": [{"name": format!("disk-{}", pick(20))}],
        "ports": [{"listen": 1 + pick(30), "to": 80}], "labels": {"app": app}, "place": place,
    });
    serde_json::from_value(document).expect("a machine")
}

fn any_command(state: &State, pick: &mut impl FnMut(u64) -> u64) -> Command {
    let text = format!("vm-{}", pick(12));
    let (vm, node) = (name(&text), NodeId(1 + pick(3)));
    let known = state.vms.get(&vm);
    let placed = known.and_then(|it| it.placement);
    let moving = known.and_then(|it| it.moving);
    let generation = placed.map_or(Generation(0), |it| it.generation);
    let step = |step| Command::Moving {
        vm: vm.clone(),
        generation: moving.map_or(Generation(0), |it| it.to.generation),
        step,
    };
    let found = |found| Command::Report {
        vm: vm.clone(),
        generation,
        found,
    };
    let memory = Memory {
        bytes: 1,
        cuts: BTreeMap::new(),
    };
    let keep = Command::Keep {
        vm: vm.clone(),
        generation,
        memory,
    };
    let wanted = [
        Wanted::Running,
        Wanted::Stopped,
        Wanted::Asleep,
        Wanted::Suspended,
        Wanted::Deleted,
    ];
    match pick(19) {
        0 | 1 => Command::Create {
            spec: any_spec(&text, pick),
        },
        2 => Command::Change {
            spec: any_spec(&text, pick),
        },
        3 => Command::Want {
            vm,
            wanted: wanted[usize::try_from(pick(5)).expect("one of them")],
            at_once: pick(2) == 0,
        },
        4 | 5 => Command::Place { vm, node },
        6 => Command::Migrate {
            vm,
            node,
            downtime_max_ms: 300,
        },
        7 => step(Moving::HandOver),
        8 => step(Moving::Failed { why: String::new() }),
        9 => Command::Evict { vm, node },
        10 => found(Found::Running),
        11 => found(Found::Stopped),
        12 => found(Found::Suspended),
        13 => found(Found::Gone),
        14 => Command::Hear {
            node,
            is_lost: pick(2) == 0,
        },
        15 => keep,
        16 => Command::Wake { vm },
        17 => Command::Restart {
            vm,
            at_once: false,
            next: (pick(2) == 0).then(|| Box::new(any_spec(&text, pick))),
        },
        _ => Command::Leave { node },
    }
}

/// After any sequence of commands, the index matches one rebuilt from the VMs, and the scheduler's fast path picks the
/// same node as a full scan.
#[test]
fn the_index_is_what_follows_from_the_state() {
    let mut chance = 1_u64;
    // Knuth's generator for MMIX.
    let mut pick = move |below: u64| {
        chance = chance
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        (chance >> 33) % below
    };
    let nodes = [(A, "a", 2000), (B, "b", 3000), (NodeId(3), "c", 2000)];
    let mut state = cluster(&nodes);
    let mut chosen = 0;
    for step in 0..20_000 {
        if step % 500 == 0 {
            // Rejoin the nodes that have left.
            let back = cluster(&nodes);
            for (node, it) in back.nodes {
                let join = Command::Join {
                    node,
                    name: it.name,
                    resources: it.resources,
                    labels: it.labels,
                    taints: it.taints,
                    schema: 1,
                };
                ask(&mut state, join).expect("joined");
            }
        }
        let command = any_command(&state, &mut pick);
        let text = format!("{command:?}");
        ask(&mut state, command).ok();
        assert_eq!(state.index, Index::of(&state.nodes, &state.vms), "{text}");
        for vm in state.vms.values().filter(|vm| vm.placement.is_none()) {
            let slowly = plan(&state, vm).chosen().map(|it| it.node);
            assert_eq!(choose(&state, vm), slowly, "{text}: {vm:?}");
            chosen += usize::from(slowly.is_some());
        }
    }
    assert!(chosen > 10_000, "the test is blind: {chosen}");
}

#[test]
fn the_last_node_does_not_leave() {
    let mut state = cluster(&[(A, "a", 100), (B, "b", 100)]);
    for node in [A, B] {
        let known = state.nodes[&node].clone();
        let join = Command::Join {
            node,
            name: known.name,
            resources: known.resources,
            labels: known.labels,
            taints: known.taints,
            schema: SCHEMA,
        };
        ask(&mut state, join).expect("joined");
    }
    ask(&mut state, Command::Leave { node: A }).expect("one stays");
    let last = ask(&mut state, Command::Leave { node: B });
    assert_eq!(last, Err(Refused::Last(name("b"))));
}

/// All nodes must apply the log identically, so a schema takes effect only once every node supports it.
#[test]
fn new_rules_count_once_all_nodes_know_them() {
    let mut state = State::default();
    let mut join = |node, schema| {
        let join = Command::Join {
            node,
            name: name("a"),
            resources: Resources::default(),
            labels: Labels::new(),
            taints: BTreeSet::new(),
            schema,
        };
        ask(&mut state, join).expect("joined");
        state.schema
    };
    assert_eq!(join(A, 1), 1);
    assert_eq!(join(B, 2), 1);
    assert_eq!(join(A, 3), 2);
    // An outdated node that was admitted anyway will exit. The schema is never lowered.
    assert_eq!(join(NodeId(9), 1), 2);
}

/// For example, the kernel's filesystem was not mounted yet. The user fixes that and repeats the request.
#[test]
fn a_machine_is_tried_again_where_it_could_not_run_once_somebody_asks() {
    let mut state = cluster(&[(A, "a", 1000)]);
    state.schema = SCHEMA;
    let spec = spec("web", 500);
    ask(&mut state, Command::Create { spec }).expect("created");
    for wanted in [Wanted::Running, Wanted::Deleted] {
        want(&mut state, "web", wanted).expect("it may");
        settle(&mut state);
        let why = "no kernel".to_owned();
        report(&mut state, "web", Found::Unfit { why }).expect("told");
        settle(&mut state);
        let placed = |state: &State| state.vms[&name("web")].placement.is_some();
        assert!(!placed(&state), "no other node is there");
        want(&mut state, "web", wanted).expect("it may");
        settle(&mut state);
        assert!(placed(&state), "{wanted:?} again");
    }
}

/// A resumed guest would write one disk's cached data to the other.
#[test]
fn a_machine_that_rests_boots_if_its_disks_change_places() {
    let mut state = cluster(&[(A, "a", 1000)]);
    state.schema = SCHEMA;
    let mut web = spec("web", 500);
    web.disks.extend(spec("data", 500).disks);
    ask(&mut state, Command::Create { spec: web.clone() }).expect("created");
    let vm = state.vms.get_mut(&name("web")).expect("there");
    vm.memory = Some(Memory {
        bytes: 1,
        cuts: BTreeMap::new(),
    });
    let remembers = |state: &State| state.vms[&name("web")].memory.is_some();
    web.cpus = 2;
    ask(&mut state, Command::Change { spec: web.clone() }).expect("changed");
    assert!(remembers(&state));
    web.disks.reverse();
    ask(&mut state, Command::Change { spec: web }).expect("changed");
    assert!(!remembers(&state));
}

#[test]
fn a_wake_keeps_the_instance_that_a_returning_node_reclaimed() {
    let mut state = running(&[(A, "a", 1024)]);
    state.schema = SCHEMA;
    let before = state.vms[&name("web")].placement;
    want(&mut state, "web", Wanted::Asleep).expect("accepted");
    for is_lost in [true, false] {
        ask(&mut state, Command::Hear { node: A, is_lost }).expect("accepted");
        settle(&mut state);
        assert_eq!(state.vms[&name("web")].placement.is_none(), is_lost);
    }
    want(&mut state, "web", Wanted::Running).expect("accepted");
    assert_eq!(state.vms[&name("web")].placement, before);
}

#[test]
fn an_image_is_usable_only_between_its_import_and_its_delete() {
    let mut state = cluster(&[(A, "a", 1024)]);
    let image = serde_json::json!({"id": "x", "name": "base", "version": 0, "is_ready": true, "created_ms": 0, "command_line": "", "parts": {}});
    let spec: VmSpec =
        serde_json::from_value(serde_json::json!({"name": "web", "image": "base"})).expect("valid");
    for (change, is_accepted, is_usable) in [
        (
            ImageChange::Add(serde_json::from_value(image).expect("valid")),
            true,
            false,
        ),
        (ImageChange::Ready { id: name("x") }, true, true),
        (ImageChange::Retire { id: name("x") }, true, false),
        (ImageChange::Ready { id: name("x") }, false, false),
    ] {
        assert_eq!(ask(&mut state, Command::Image(change)).is_ok(), is_accepted);
        assert_eq!(state.may_create(&spec.clone().into()).is_ok(), is_usable);
    }
}
