//! Sandboxes expire exactly when due, although the leader loses power (protocol rule 45).

use super::*;
use orchestrator_state::{Role, Sandbox, SandboxChange};

async fn change(play: &mut Play, change: SandboxChange) -> bool {
    play.able().submit(None, change).await.is_ok()
}

#[test]
fn expiry_survives_a_leader_change_and_spares_an_extended_sandbox() {
    let cases = [
        ("kept", None, 3600),
        ("paused", Some(Wanted::Asleep), 0),
        ("killed", None, 0),
    ];
    for seed in script_seeds() {
        let (wrong, _) = play_script(seed, Planted::Nothing, async |play| {
            play.set_up().await;
            for (name, then, _) in cases {
                let vm = serde_json::from_value(
                    serde_json::json!({"name": name, "memory_mb": 100, "kernel": "/k", "disks": [{"name": name}]}),
                )
                .unwrap();
                let role = Role::Sandbox(Box::new(Sandbox {
                    then,
                    ..Sandbox::default()
                }));
                assert!(
                    change(
                        play,
                        SandboxChange::Create {
                            vm,
                            memory: None,
                            role
                        }
                    )
                    .await
                );
            }
            play.wait(5, &[]).await;
            for (name, _, seconds) in cases {
                assert!(
                    change(
                        play,
                        SandboxChange::Timeout {
                            vm: name.parse().unwrap(),
                            seconds,
                            may_shorten: true
                        }
                    )
                    .await
                );
            }
            // A leader may have proposed this before the timeout was extended.
            assert!(
                !change(
                    play,
                    SandboxChange::Expire {
                        vm: "kept".parse().unwrap()
                    }
                )
                .await
            );
            let leader = play.able().voters().1.unwrap();
            play.cut_power(leader).await;
            play.wait(90, &[leader]).await;
            let left = play.able().current().await.unwrap().look(|state| {
                cases.map(|it| Some(state.vms.get(&it.0.parse::<Name>().unwrap())?.wanted))
            });
            assert_eq!(
                left,
                [Some(Wanted::Running), Some(Wanted::Asleep), None],
                "seed {seed}"
            );
        });
        assert_eq!(wrong, [""; 0], "seed {seed}");
    }
}
