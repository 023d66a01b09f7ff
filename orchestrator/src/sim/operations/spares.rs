//! A spare sandbox becomes a whole sandbox or leaves nothing, whenever its node fails (protocol rule 53).

use orchestrator_node::spares::Source;

use super::*;

const CLAIM_INTERVAL: Duration = Duration::from_millis(20);

/// Returns the template and a node.
async fn create_template(play: &mut Play) -> (Source, NodeId) {
    let spec: VmSpec = from_value(
        json!({"name": "origin", "memory_mb": 64, "kernel": "/k", "disks": [{"name": "origin"}]}),
    )
    .unwrap();
    let (key, template) = (spec.name.clone(), name("t-1"));
    assert!(play.ask(Command::Create { spec }).await);
    let vm = settle(play).await.vms[&key].clone();
    let node = vm.placement.unwrap().node;
    run(
        play,
        node,
        &key,
        Task::Snapshot {
            name: BASE.to_owned(),
            with_memory: true,
        },
    )
    .await;
    let role = Role::Template(Box::new(
        from_value(json!({"name": "t", "tags": ["default"]})).unwrap(),
    ));
    let fork = Fork {
        source: key,
        snapshot: Some(BASE.to_owned()),
        with_memory: true,
        role: Some((
            Box::new(vm.definition().fork(&template, Some(BASE)).unwrap()),
            role,
        )),
    };
    run(play, node, &template, Task::Fork(Box::new(fork))).await;
    (
        Source {
            template,
            namespace: name("default"),
        },
        node,
    )
}

/// Ends once a spare was claimed, and its sandbox runs in the spare's own process.
fn claim(play: &Play, source: &Source, node: NodeId) -> JoinHandle<Name> {
    let (cluster, spares) = (
        play.nodes[&node].cluster.clone().unwrap(),
        play.nodes[&node].spares.clone(),
    );
    let (source, stage) = (source.clone(), play.stage.clone());
    tokio::task::spawn_local(async move {
        let key = loop {
            match spares
                .claim(&cluster, &source, Box::default(), None)
                .await
                .unwrap()
            {
                Some(key) => break key,
                None => sleep(CLAIM_INTERVAL).await,
            }
        };
        let process = stage.number(&key, node).unwrap();
        while stage.runs(&key).is_empty() {
            sleep(CLAIM_INTERVAL).await;
        }
        assert_eq!(stage.number(&key, node), Some(process));
        key
    })
}

fn interrupt_every_step(fault: Fault) {
    let (wrong, _) = play_script(0, Planted::Nothing, async |play| {
        play.stage.set_latency(Some(10));
        play.set_up().await;
        let (source, node) = create_template(play).await;
        for round in 0..200 {
            let request = claim(play, &source, node);
            sleep(STEP * round).await;
            request.abort();
            match fault {
                Fault::Daemon => play.kill(node).await,
                Fault::Power => {
                    play.switch_off(node).await;
                    play.wait(30, &[node]).await;
                }
            }
            play.start(node).await;
            let state = settle(play).await;
            let sandboxes =
                BTreeSet::from_iter(state.sandboxes().map(|it| it.0.spec.name.to_string()));
            let is_spare = |it: &&str| it.len() == 25 && it.starts_with('s');
            let (store, instances) = (
                play.stage.inventory(),
                Here {
                    stage: play.stage.clone(),
                    node,
                }
                .instances(),
            );
            let volumes = store
                .keys()
                .map(|it| it.as_str().trim_end_matches(".memory"))
                .filter(is_spare);
            assert_eq!(
                BTreeSet::from_iter(volumes.map(str::to_owned)),
                sandboxes,
                "round {round}"
            );
            assert!(
                instances.iter().all(|it| state.vms.contains_key(&it.name)),
                "round {round}: {instances:?}"
            );
            match request.await {
                Ok(key) => return assert!(round > 3 && sandboxes.contains(key.as_str())),
                Err(error) => assert!(error.is_cancelled(), "{error}"),
            }
        }
        panic!("no spare was ever claimed");
    });
    assert_eq!(wrong, [""; 0]);
}

#[test_attributes::tier(standard)]
#[test]
fn a_spare_survives_a_crash_of_the_daemon_at_every_step() {
    interrupt_every_step(Fault::Daemon);
}

#[test_attributes::tier(full, simulation)]
#[test]
fn a_spare_survives_the_loss_of_its_node_at_every_step() {
    interrupt_every_step(Fault::Power);
}
