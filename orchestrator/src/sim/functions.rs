//! Function scaling and cron on the simulated cluster, with instances that only record what they do.

use std::collections::BTreeSet;
use std::sync::Mutex;

use blixard_api::function::{Start, Version};
use futures_util::future::{BoxFuture, join_all};
use serde_json::{Value, json};

use super::*;
use orchestrator_node::functions::triggers::cron;
use orchestrator_node::functions::{
    Driver, Event, Fault, Functions, Instance, InvokeError, Output, remote,
};
use orchestrator_runtime::tasks::Task;

const ALL: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

#[derive(Debug, Default)]
struct Record {
    instances: usize,
    instances_max: usize,
    nodes: BTreeSet<NodeId>,
    events: Vec<Value>,
}

#[derive(Clone, Debug)]
struct FakeDriver(NodeId, Arc<Mutex<Record>>);

#[derive(Debug)]
struct FakeInstance(Arc<Mutex<Record>>);

impl Driver for FakeDriver {
    fn start<'a>(
        &'a self,
        _: &'a Version,
        _: orchestrator_node::functions::Setup,
    ) -> BoxFuture<'a, std::io::Result<Box<dyn Instance>>> {
        let mut record = self.1.lock().unwrap();
        record.instances += 1;
        record.instances_max = record.instances_max.max(record.instances);
        record.nodes.insert(self.0);
        Box::pin(async {
            sleep(Duration::from_millis(100)).await;
            Ok(Box::new(FakeInstance(Arc::clone(&self.1))) as Box<dyn Instance>)
        })
    }
}

impl Instance for FakeInstance {
    fn invoke<'a>(
        &'a mut self,
        event: &'a Event,
        _: &'a mut Output,
    ) -> BoxFuture<'a, Result<(), Fault>> {
        Box::pin(async {
            sleep(Duration::from_millis(300)).await;
            self.0
                .lock()
                .unwrap()
                .events
                .push(serde_json::from_slice(&event.payload).unwrap());
            Ok(())
        })
    }

    fn pause(&mut self) {}
}

impl Drop for FakeInstance {
    fn drop(&mut self) {
        if let Ok(mut record) = self.0.lock() {
            record.instances -= 1;
        }
    }
}

struct Fleet {
    record: Arc<Mutex<Record>>,
    nodes: BTreeMap<NodeId, (Arc<Functions>, Task)>,
    started: Instant,
}

impl Fleet {
    async fn new(play: &mut Play, spec: &Value) -> Self {
        play.set_up().await;
        let mut fleet = Self {
            record: Arc::default(),
            nodes: BTreeMap::new(),
            started: Instant::now(),
        };
        ALL.into_iter().for_each(|id| fleet.attach(play, id));
        // The leader would give a forwarded entry the real time, and the schedules have to start at 0.
        let leader = play.able().voters().1.unwrap();
        deploy(play.nodes[&leader].cluster.as_ref().unwrap(), spec, 1).await;
        sleep(Duration::from_secs(3)).await;
        fleet
    }

    fn attach(&mut self, play: &Play, id: NodeId) {
        let (cluster, started) = (play.nodes[&id].cluster.clone().unwrap(), self.started);
        let functions = Functions::new(
            cluster.clone(),
            Arc::new(FakeDriver(id, Arc::clone(&self.record))),
            Default::default(),
        );
        play.net.connect(
            id,
            answers(
                &cluster,
                &Here {
                    stage: play.stage.clone(),
                    node: id,
                },
                &play.nodes[&id].operations,
            )
            .merge(remote::routes(&functions)),
        );
        let shared = Arc::clone(&functions);
        let loops = Task::spawn(async move {
            tokio::join!(biased; shared.autoscale(), cron::run(&shared, || started.elapsed().as_secs() * 1000));
        });
        self.nodes.insert(id, (functions, loops));
    }

    async fn invoke(&self, node: NodeId) -> Result<(u32, Start), InvokeError> {
        let reply = self.nodes[&node]
            .0
            .invoke(&Event::new("f".parse().unwrap(), "".into())?)
            .await?;
        Ok((reply.head.version, reply.head.start))
    }

    fn record(&self) -> std::sync::MutexGuard<'_, Record> {
        self.record.lock().unwrap()
    }
}

async fn deploy(cluster: &Cluster, spec: &Value, number: u32) {
    let id = format!("v{number}");
    let version = json!({"id": id, "number": number, "created_ms": 0, "platform": "", "cpus": 4, "memory_mb": 4, "timeout_s": 5, "digest": "d"});
    for change in [
        json!({"begin": {"name": "f", "id": id, "node": 1}}),
        json!({"publish": {"spec": spec, "version": version, "percent": 100}}),
    ] {
        let request =
            serde_json::from_value(json!({"at_ms": 0, "command": {"function": change}})).unwrap();
        cluster.propose(request).await.unwrap().unwrap();
    }
}

fn check(script: impl AsyncFn(&mut Play)) {
    for seed in script_seeds() {
        assert_eq!(
            play_script(seed, Planted::Nothing, &script).0,
            [""; 0],
            "seed {seed}"
        );
    }
}

#[test]
fn a_function_scales_out_to_its_maximum_and_back_to_zero_without_dropping_a_request() {
    check(async |play| {
        let spec = json!({"name": "f", "cpus": 4, "max_instances": 5, "queue_max": 20, "pause_after_s": 2, "stop_after_s": 4});
        let (fleet, cluster) = (Fleet::new(play, &spec).await, play.able());
        for (idle_s, start) in [
            (0, Start::Cold),
            (0, Start::Warm),
            (3, Start::Resumed),
            (9, Start::Cold),
        ] {
            sleep(Duration::from_secs(idle_s)).await;
            assert_eq!(fleet.invoke(ALL[1]).await.unwrap(), (1, start));
        }
        // At the very moment when the last grant is returned.
        let known = play.nodes[&ALL[1]].cluster.as_ref().unwrap().known();
        drop(
            known
                .changes()
                .wait_for(|_| {
                    known.look(|state| state.functions.all.values().all(|it| it.granted() == 0))
                })
                .await,
        );
        timeout(Duration::from_millis(600), fleet.invoke(ALL[1]))
            .await
            .unwrap()
            .unwrap();

        let burst = join_all((0..40).map(|_| fleet.invoke(ALL[0]))).await;
        assert_eq!(
            burst.iter().filter(|it| it.is_ok()).count(),
            25,
            "{burst:?}"
        );
        assert!(
            burst
                .iter()
                .all(|it| matches!(it, Ok(_) | Err(InvokeError::Throttled(_))))
        );

        // The pauses make bursts collide with every stage of a scale-down.
        for version in 2..14 {
            sleep(Duration::from_millis(3500 + play.chance.below(3500))).await;
            let burst = join_all(
                (0..=play.chance.below(12)).map(|_| fleet.invoke(play.chance.one_of(&ALL))),
            );
            let (replies, ()) = tokio::join!(biased; burst, deploy(&cluster, &spec, version));
            assert!(replies.iter().all(Result::is_ok), "{replies:?}");
        }
        sleep(Duration::from_secs(10)).await;
        assert!(
            cluster
                .known()
                .look(|state| state.functions.all.values().all(|it| it.granted() == 0))
        );
        let record = fleet.record();
        assert_eq!((record.instances, record.instances_max), (0, 5));
        assert!(record.nodes.len() > 1);
    });
}

#[test]
fn each_cron_tick_is_one_event_and_the_minimum_returns_across_leader_changes() {
    check(async |play| {
        let spec = json!({"name": "f", "min_instances": 2, "stop_after_s": 2, "cron": [{"schedule": "*/5 * * * * *"}]});
        let mut fleet = Fleet::new(play, &spec).await;
        for _ in 0..6 {
            sleep(Duration::from_millis(play.chance.below(5000))).await;
            let leader = play.able().voters().1.unwrap();
            if play.chance.below(2) == 0 {
                play.net.cut(&[leader]);
                play.wait(12, &[leader]).await;
                play.net.cut(&[]);
            } else {
                fleet.nodes.remove(&leader);
                play.cut_power(leader).await;
                fleet.attach(play, leader);
            }
            play.wait(20, &[leader]).await;
        }
        let ticks = fleet.started.elapsed().as_secs() / 5;
        sleep(Duration::from_secs(20)).await;
        let record = fleet.record();
        for seconds in (1..=ticks).map(|it| it * 5) {
            let time = format!("1970-01-01T00:{:02}:{:02}Z", seconds / 60, seconds % 60);
            let ids: BTreeSet<_> = record
                .events
                .iter()
                .filter(|it| it["time"] == time)
                .map(|it| it["id"].as_str())
                .collect();
            assert_eq!(ids.len(), 1, "{time}");
        }
        let distinct: BTreeSet<_> = record.events.iter().map(|it| it["id"].as_str()).collect();
        assert!(
            record.events.len() <= distinct.len() + 6,
            "only a delivery that a failure interrupts may repeat"
        );
        assert_eq!(record.instances, 2);
    });
}
