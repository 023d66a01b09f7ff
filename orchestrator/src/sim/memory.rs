//! Repeated suspends by pages, with cancellations and daemon restarts (protocol rule 34).

use super::*;
use orchestrator_vmm::Status;

fn cycles(seed: u64, planted: Planted) -> (Vec<String>, Vec<String>) {
    play_script(seed, planted, async |play| {
        play.stage.set_latency(Some(20));
        play.set_up().await;
        for cycle in 0..8 {
            play.wait(15, &[]).await;
            let (vm, at_once) = (machine(0).name, false);
            let node = play.stage.runs(&vm).pop();
            play.ask(Command::Want {
                vm: vm.clone(),
                wanted: Wanted::Suspended,
                at_once,
            })
            .await;
            sleep(Duration::from_millis(if cycle % 2 == 0 {
                12_000
            } else {
                play.chance.below(200)
            }))
            .await;
            if let Some(node) = node.filter(|_| cycle % 4 == 1) {
                play.stage.silence(node);
                play.kill(node).await;
                play.start(node).await;
                play.wait(3, &[node]).await;
            }
            play.ask(Command::Want {
                vm,
                wanted: Wanted::Running,
                at_once,
            })
            .await;
        }
    })
}

#[test]
fn incremental_saves_keep_every_page_and_the_mapped_image() {
    for seed in script_seeds() {
        let (wrong, trace) = cycles(seed, Planted::Nothing);
        assert_eq!(wrong, [""; 0], "seed {seed}");
        assert!(
            trace
                .iter()
                .filter(|it| it.contains("maps an image"))
                .count()
                >= 2,
            "seed {seed}: {trace:#?}"
        );
    }
}

#[test_attributes::tier(full, simulation)]
#[test]
fn a_driver_that_forgets_its_mapping_is_found() {
    assert!(
        cycles(0, Planted::ForgottenMapping)
            .0
            .iter()
            .any(|it| it.contains("memory image"))
    );
}

#[test]
fn memory_survives_a_stalled_hypervisor_broken_nodes_and_a_store_outage() {
    for seed in script_seeds() {
        let (wrong, _) = play_script(seed, Planted::Nothing, async |play| {
            play.stage.set_latency(Some(20));
            play.set_up().await;
            play.wait(10, &[]).await;
            let (vm, all) = (machine(0).name, outages::ALL);
            let boots = |stage: &Stage| {
                stage
                    .told()
                    .1
                    .iter()
                    .filter(|it| it.starts_with("vm-0 begins") && it.ends_with("as Runs"))
                    .count()
            };
            let (before, node) = (boots(&play.stage), play.stage.runs(&vm)[0]);
            for (broken, without_store) in [(&[node][..], &[][..]), (&all, &[]), (&[], &all)] {
                play.stage.set_status(&vm, Status::Silent);
                assert!(play.ask(want(vm.clone(), Wanted::Suspended)).await);
                play.wait(60, &[]).await;
                play.stage.set_status(&vm, Status::Runs);
                play.wait(40, &[]).await;
                play.stage.break_hypervisors(broken);
                play.stage.cut_store(without_store);
                assert!(play.ask(want(vm.clone(), Wanted::Running)).await);
                play.wait(60, &[]).await;
                assert_eq!(
                    play.stage.runs(&vm).len(),
                    usize::from(broken.len() == 1),
                    "seed {seed}"
                );
                play.stage.break_hypervisors(&[]);
                play.stage.cut_store(&[]);
                play.wait(20, &[]).await;
                assert_eq!(
                    (play.stage.runs(&vm).len(), boots(&play.stage)),
                    (1, before),
                    "seed {seed}"
                );
            }
        });
        assert_eq!(wrong, [""; 0], "seed {seed}");
    }
}

#[test_attributes::tier(full, simulation)]
#[test]
fn a_resume_returns_to_the_only_node_that_has_recovered() {
    for repaired in outages::ALL {
        let (wrong, _) = play_script(0, Planted::Nothing, async |play| {
            play.stage.set_latency(Some(20));
            play.set_up().await;
            play.wait(10, &[]).await;
            let vm = machine(0).name;
            assert!(play.ask(want(vm.clone(), Wanted::Suspended)).await);
            play.wait(40, &[]).await;
            play.stage.break_hypervisors(&outages::ALL);
            assert!(play.ask(want(vm.clone(), Wanted::Running)).await);
            play.wait(40, &[]).await;
            play.stage.break_hypervisors(&Vec::from_iter(
                outages::ALL.into_iter().filter(|it| *it != repaired),
            ));
            play.wait(150, &[]).await;
            assert_eq!(play.stage.runs(&vm), [repaired]);
            play.stage.break_hypervisors(&[]);
        });
        assert_eq!(wrong, [""; 0]);
    }
}
