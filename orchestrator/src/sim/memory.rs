//! Repeated suspends by pages, with cancellations and daemon restarts (protocol rule 34).

use super::*;

fn cycles(seed: u64, planted: Planted) -> (Vec<String>, Vec<String>) {
    play_script(seed, planted, async |play| {
        play.stage.set_latency(Some(20));
        Box::pin(play.set_up()).await;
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
                Box::pin(play.kill(node)).await;
                Box::pin(play.start(node)).await;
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

#[test]
fn a_driver_that_forgets_its_mapping_is_found() {
    assert!(
        cycles(0, Planted::ForgottenMapping)
            .0
            .iter()
            .any(|it| it.contains("memory image"))
    );
}
