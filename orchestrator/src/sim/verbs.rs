//! Every verb in every phase of a VM, through the real service, state machine, scheduler and agent.

use blixard_api::requests::{Migrate, Options, Restart, SetState};

use super::*;
use orchestrator_service as service;
use orchestrator_service::ApiError;

/// The phase that the VM settles in. `*`: it runs under a new generation. `-`: the request is refused.
const TABLE: &str = "
    phase     start    stop    kill    sleep  suspend   restart  migrate  resize  delete
    waiting   waiting  stopped stopped asleep -         waiting  -        running* gone
    starting  running  stopped stopped asleep -         running* -        -       gone
    running   running  stopped stopped asleep suspended running* running* -       gone
    migrating running* stopped stopped asleep suspended running* -        -       gone
    stopping  running  stopped stopped asleep -         running* -        -       gone
    stopped   running* stopped stopped asleep -         running* -        stopped gone
    asleep    running* asleep  asleep  asleep -         running* -        asleep  gone
    suspended running* -       stopped -      suspended -        -        -       gone
    failed    failed   stopped stopped asleep -         failed   -        -       gone";

type Service = service::Node<Here, Here>;

async fn request(node: &Service, spec: &VmSpec, verb: &str) -> Result<(), ApiError> {
    let (name, options) = (spec.name.clone(), &Options::default());
    node.hypervisor.stage.wanted(&name);
    let wanted = match verb {
        "start" => Wanted::Running,
        "stop" | "kill" => Wanted::Stopped,
        "sleep" => Wanted::Asleep,
        "suspend" => Wanted::Suspended,
        "delete" => Wanted::Deleted,
        "restart" => {
            return node
                .restart(name, Restart::default(), options)
                .await
                .map(drop);
        }
        "migrate" => {
            return node
                .migrate(name, Migrate::default(), options)
                .await
                .map(drop);
        }
        _ => {
            let mut resized = spec.clone();
            resized.memory_mb = 400;
            return node
                .update_vm(&name, resized.into(), options)
                .await
                .map(drop);
        }
    };
    let state = SetState {
        wanted,
        at_once: verb == "kill",
        keep_disks: false,
    };
    node.set_state(name, state, options).await.map(drop)
}

/// Creates a VM and brings it into `phase`.
async fn prepare(node: &Service, mut spec: VmSpec, phase: &str) -> VmSpec {
    match phase {
        "waiting" => spec.memory_mb = 99_999,
        "starting" => spec.command_line = "slow".to_owned(),
        "failed" => spec.command_line = "fail".to_owned(),
        _ => {}
    }
    node.create_vm(spec.clone().into(), &Options::default())
        .await
        .expect("created");
    sleep(Duration::from_secs(if phase == "starting" {
        1
    } else {
        10
    }))
    .await;
    let (verb, seconds) = match phase {
        "migrating" => ("migrate", 0),
        "stopping" => ("stop", 0),
        "stopped" => ("stop", 15),
        "asleep" => ("sleep", 15),
        "suspended" => ("suspend", 15),
        _ => return spec,
    };
    request(node, &spec, verb).await.expect("accepted");
    sleep(Duration::from_secs(seconds)).await;
    spec
}

async fn outcome(node: &Service, spec: &VmSpec, phase: &str, verb: &str) -> String {
    let name_of = |phase: Phase| format!("{phase:?}").to_lowercase();
    let before = node.get_vm(&spec.name, None).await.expect("it exists");
    assert_eq!(
        before
            .moving_to
            .as_ref()
            .map_or(name_of(before.phase), |_| "migrating".to_owned()),
        phase
    );
    if let Err(ApiError {
        status,
        message: cause,
        ..
    }) = request(node, spec, verb).await
    {
        assert!(
            status == 409 && cause.contains("`blixard "),
            "{verb} while {phase}: {cause}"
        );
        return "-".to_owned();
    }
    sleep(Duration::from_secs(20)).await;
    let instances = node.hypervisor.stage.runs(&spec.name).len();
    let Ok(vm) = node.get_vm(&spec.name, None).await else {
        assert_eq!(instances, 0);
        return "gone".to_owned();
    };
    assert_eq!(
        instances,
        usize::from(vm.phase == Phase::Running),
        "{verb} while {phase}"
    );
    assert_eq!(
        vm.why.is_some(),
        matches!(vm.phase, Phase::Waiting | Phase::Failed),
        "{vm:?}"
    );
    assert_eq!(vm.spec.memory_mb == 400, verb == "resize");
    let is_new = vm.phase == Phase::Running && vm.generation > before.generation;
    name_of(vm.phase) + if is_new { "*" } else { "" }
}

async fn service(cluster: Cluster, here: Here, directory: &std::path::Path) -> Service {
    Service {
        host: Default::default(),
        traffic: Default::default(),
        logs: orchestrator_node::logs::Logs::new("".as_ref()),
        functions: crate::daemon::functions::unused(directory, &cluster).await,
        cluster,
        hypervisor: here.clone(),
        disks: here,
        config: Default::default(),
        identity: None,
        address: None,
        images_dir: "unused".into(),
        nix: orchestrator_node::storage::nix::NixCache::default(),
        ports_on: std::net::Ipv4Addr::LOCALHOST.into(),
        consoles: service::Consoles::default(),
        overlay: Default::default(),
        operations: Default::default(),
        spares: Default::default(),
        name_locks: Default::default(),
        guests: Default::default(),
        pci: Default::default(),
        is_ready: tokio::sync::watch::Sender::new(true),
    }
}

#[test_attributes::tier(full, simulation)]
#[test]
fn every_verb_takes_effect_or_is_refused_with_a_next_step() {
    let table: Vec<Vec<&str>> = TABLE
        .trim()
        .lines()
        .map(|it| it.split_whitespace().collect())
        .collect();
    let mut differences = Vec::new();
    for row in &table[1..] {
        let (violations, _) = play_script(1, Planted::Nothing, async |play| {
            play.stage.set_latency(Some(20));
            play.set_up().await;
            let cluster = play.able();
            let here = Here {
                stage: play.stage.clone(),
                node: cluster.me,
            };
            let directory = tempfile::tempdir().unwrap();
            let node = service(cluster, here, directory.path()).await;
            for (number, (verb, expected)) in (100..).zip(table[0].iter().zip(row)).skip(1) {
                let spec = prepare(&node, machine(number), row[0]).await;
                let found = outcome(&node, &spec, row[0], verb).await;
                if found != *expected {
                    differences.push(format!("{verb} while {}: {found}", row[0]));
                }
                drop(request(&node, &spec, "delete").await);
            }
        });
        differences.extend(violations);
    }
    assert_eq!(differences, [""; 0]);
}
