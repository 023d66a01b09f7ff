//! This node listens on the UDP ports of all VMs. Each client address gets a flow to the guest, and a datagram wakes a VM.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::num::NonZeroU16;
use std::sync::Arc;
use std::time::Duration;

use blixard_api::model::Name;
use tokio::net::UdpSocket;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::{Instant, sleep, timeout};

use super::ports::{WAKE_WAIT_MAX, wake};
use orchestrator_runtime::tasks;
use orchestrator_runtime::tasks::Task;
use orchestrator_service::{DATAGRAM_BYTES_MAX, Node};

/// Flows per port. A new one replaces the one that was used least recently.
const FLOWS_MAX: usize = 1024;
/// Datagrams per flow, and bytes per port, that wait for a VM. Further ones are dropped.
const QUEUE_MAX: usize = 256;
const QUEUED_BYTES_MAX: usize = 4 << 20;
/// A flow ends after this long without a datagram in either direction, and keeps its VM awake until then.
const FLOW_IDLE_MAX: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

type Datagram = (Vec<u8>, OwnedSemaphorePermit);

struct Flow {
    queue: mpsc::Sender<Datagram>,
    used_at: Instant,
    _task: Task,
}

/// Never returns.
pub async fn serve(node: &Node) {
    let (known, mut listeners) = (node.cluster.known(), BTreeMap::new());
    loop {
        let ports = known.look(|state| state.udp_ports().clone());
        let start = |(port, target): &(NonZeroU16, (Name, NonZeroU16))| {
            Task::spawn(keep_listening(node.clone(), *port, target.clone()))
        };
        tasks::reconcile(&mut listeners, ports.clone().into_iter().collect(), start).await;
        known.until(|state| *state.udp_ports() != ports).await;
    }
}

async fn keep_listening(node: Node, port: NonZeroU16, target: (Name, NonZeroU16)) {
    let (node, mut has_warned) = (Arc::new(node), false);
    while let Err(error) = listen(&node, port, &target).await {
        if !std::mem::replace(&mut has_warned, true) {
            let what = format!(
                "{} cannot listen on UDP port {port}, and keeps trying: {error}",
                node.cluster.node_name()
            );
            node.cluster.warn(&target.0, what).await;
        }
        sleep(RETRY_INTERVAL).await;
    }
}

async fn listen(node: &Arc<Node>, port: NonZeroU16, target: &(Name, NonZeroU16)) -> io::Result<()> {
    let socket = Arc::new(UdpSocket::bind((node.ports_on, port.get())).await?);
    let (mut flows, mut buffer) = (
        BTreeMap::<SocketAddr, Flow>::new(),
        vec![0; DATAGRAM_BYTES_MAX],
    );
    let room = Arc::new(Semaphore::new(QUEUED_BYTES_MAX));
    loop {
        let (len, client) = socket.recv_from(&mut buffer).await?;
        let Ok(permit) =
            Arc::clone(&room).try_acquire_many_owned(len.try_into().unwrap_or(u32::MAX))
        else {
            continue;
        };
        if flows.get(&client).is_none_or(|it| it.queue.is_closed()) {
            flows.retain(|_, it| !it.queue.is_closed());
            let oldest = flows
                .iter()
                .min_by_key(|it| it.1.used_at)
                .map(|it| *it.0)
                .filter(|_| flows.len() >= FLOWS_MAX);
            oldest.and_then(|it| flows.remove(&it));
            let ((queue, datagrams), node, socket, target) = (
                mpsc::channel(QUEUE_MAX),
                Arc::clone(node),
                Arc::clone(&socket),
                target.clone(),
            );
            let task = Task::spawn(async move {
                if let Err(why) = forward(&node, &target, datagrams, &socket, client).await {
                    tracing::debug!(vm = %target.0, %client, why, "a UDP flow has ended");
                }
            });
            flows.insert(
                client,
                Flow {
                    queue,
                    used_at: Instant::now(),
                    _task: task,
                },
            );
        }
        if let Some(flow) = flows.get_mut(&client) {
            flow.used_at = Instant::now();
            flow.queue.try_send((buffer[..len].to_vec(), permit)).ok();
        }
    }
}

/// Ends when the flow is idle, or the VM leaves its node. The client's next datagram then starts another.
async fn forward(
    node: &Node,
    (vm, port): &(Name, NonZeroU16),
    mut datagrams: mpsc::Receiver<Datagram>,
    socket: &UdpSocket,
    client: SocketAddr,
) -> Result<(), String> {
    let endpoint = timeout(WAKE_WAIT_MAX, wake(node, vm, *port))
        .await
        .map_err(|it| it.to_string())??;
    let (guest, activity) = (
        node.connect_udp(&endpoint).await?,
        tokio::sync::Notify::new(),
    );
    let (mut from_guest, mut to_guest) = guest.split();
    let send = async {
        while let Some((data, _permit)) = datagrams.recv().await {
            activity.notify_one();
            to_guest.send(&data).await?;
        }
        io::Result::Ok(())
    };
    let receive = async {
        loop {
            socket.send_to(&from_guest.receive().await?, client).await?;
            activity.notify_one();
        }
    };
    let known = node.cluster.known();
    let ended = tokio::select! {
        ended = send => ended,
        ended = receive => ended,
        () = async { while timeout(FLOW_IDLE_MAX, activity.notified()).await.is_ok() {} } => Ok(()),
        () = known.until(|it| it.vms.get(vm).and_then(|it| it.runs_at()) != Some(endpoint.at)) => Ok(()),
    };
    ended.map_err(|it| it.to_string())
}
