//! Shows the current CPU and disk activity of VMs.

use std::time::Duration;

use blixard_api::client::ClientError;
use blixard_api::resources::VmActivity;
use hyper::Method;
use serde_json::json;
use tokio::time::Instant;

use crate::output::{self, Table};
use crate::{Context, Ended};

/// Interval between samples.
const SPAN: Duration = Duration::from_secs(1);

pub(crate) async fn run(context: &Context, watch: bool) -> Ended {
    let (mut before, mut at) = (look(context).await?, Instant::now());
    loop {
        tokio::time::sleep(SPAN).await;
        let now = look(context).await?;
        let span = at.elapsed();
        at = Instant::now();
        print(context, &rates(&before, &now, span));
        before = now;
        if !watch || !output::has_reader() {
            return Ok(());
        }
    }
}

async fn look(context: &Context) -> Result<Vec<VmActivity>, ClientError> {
    let all: Vec<blixard_api::resource::Namespaced<VmActivity>> =
        context.node.ask(Method::GET, "/v1/activity", None).await?;
    let with_key = all.into_iter().map(|it| VmActivity {
        name: it.namespace.map_or(it.item.name.clone(), |namespace| {
            it.item.name.qualified(&namespace)
        }),
        ..it.item
    });
    Ok(with_key.collect())
}

struct Rate {
    of: VmActivity,
    /// CPU usage, in percent of one CPU.
    busy: u64,
    written_per_s: u64,
}

/// Rates between two samples, busiest VM first. A VM that is not in `before` gets zero rates.
fn rates(before: &[VmActivity], now: &[VmActivity], span: Duration) -> Vec<Rate> {
    let ms = u64::try_from(span.as_millis()).unwrap_or(u64::MAX).max(1);
    let rates = now.iter().map(|of| {
        let same = |it: &&VmActivity| (&it.name, it.generation) == (&of.name, of.generation);
        let was = before.iter().find(same).unwrap_or(of);
        Rate {
            busy: of.busy_ms.saturating_sub(was.busy_ms) * 100 / ms,
            written_per_s: of.written_bytes.saturating_sub(was.written_bytes) * 1000 / ms,
            of: of.clone(),
        }
    });
    let mut rates: Vec<Rate> = rates.collect();
    rates.sort_by_key(|it| (std::cmp::Reverse(it.busy), it.of.name.clone()));
    rates
}

fn print(context: &Context, rates: &[Rate]) {
    if context.json {
        let documents = rates.iter().map(|it| {
            json!({
                "name": it.of.name.local(),
                "namespace": it.of.name.qualifier(), "node": it.of.node, "cpu_percent": it.busy,
                "written_bytes_per_s": it.written_per_s, "connections": it.of.connections,
            })
        });
        output::json(&documents.collect::<Vec<_>>());
        return;
    }
    let mut table = Table::new(&["VM", "NODE", "CPU %", "WRITES KB/S", "CONNECTIONS"]);
    for rate in rates {
        table.row([
            rate.of.name.local().to_owned(),
            rate.of.node.to_string(),
            rate.busy.to_string(),
            (rate.written_per_s / 1000).to_string(),
            rate.of.connections.to_string(),
        ]);
    }
    table.add_namespaces(
        context.node.namespace.as_ref(),
        rates.iter().map(|it| it.of.name.qualifier()),
    );
    table.print();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_machine_does_is_what_it_did_between_two_looks() {
        let doing = |name: &str, busy_ms, written_bytes| VmActivity {
            name: name.parse().expect("a name"),
            node: "a".parse().expect("a name"),
            generation: 1,
            busy_ms,
            written_bytes,
            connections: 0,
        };
        let before = [doing("idle", 500, 7), doing("busy", 1000, 4000)];
        let now = [
            doing("idle", 500, 7),
            doing("busy", 4000, 8000),
            doing("new", 900, 100),
        ];
        let found = rates(&before, &now, Duration::from_secs(2));
        let found = found
            .iter()
            .map(|it| (it.of.name.as_str(), it.busy, it.written_per_s));
        assert!(found.eq([("busy", 150, 2000), ("idle", 0, 0), ("new", 0, 0)]));
    }
}
