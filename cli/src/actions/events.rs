//! `blixard events`.

use blixard_api::model::Name;
use blixard_api::resource::Namespaced;
use blixard_api::resources::Event;

use crate::output::{self, Table};
use crate::read::{self, Reading};
use crate::{Context, Ended, Failure};

pub(crate) async fn list(context: &Context, of: Option<&Name>) -> Ended {
    let events = get(context, of).await?;
    if context.json {
        events.print_json();
    } else {
        let mut table = Table::new(&["TIME", "OBJECT", "EVENT"]);
        for event in &events.value {
            table.row([
                output::time(event.at_ms),
                event.about.to_string(),
                event.what.clone(),
            ]);
        }
        table.add_namespaces(
            context.node.namespace.as_ref(),
            events
                .value
                .iter()
                .map(|it| it.namespace.as_ref().map(Name::as_str)),
        );
        table.print();
    }
    events.finish()
}

/// Prints one event per line until the output is closed.
pub(crate) async fn follow(context: &Context, of: Option<&Name>) -> Ended {
    let mut shown = 0;
    let print = |events: &Reading<Vec<Namespaced<Event>>>| {
        // Several events can share a revision.
        let after = shown;
        for event in events.value.iter().filter(|it| it.revision > after) {
            shown = event.revision;
            output::line(&match context.json {
                true => serde_json::to_string(event).expect("events serialize"),
                false => format!(
                    "{}  {:<16}  {}",
                    output::time(event.at_ms),
                    event.about,
                    event.what
                ),
            });
        }
    };
    read::show(true, async || get(context, of).await, print).await
}

async fn get(
    context: &Context,
    of: Option<&Name>,
) -> Result<Reading<Vec<Namespaced<Event>>>, Failure> {
    let mut events = read::get(context, "/v1/events", |known| {
        Some(Vec::from_iter(
            known.events.into_iter().map(|it| Namespaced::new(None, it)),
        ))
    })
    .await?;
    if let Some(name) = of {
        context.narrow(&mut events.value, name, |it| {
            (
                it.about.local(),
                it.about
                    .qualifier()
                    .or(it.namespace.as_ref().map(Name::as_str)),
            )
        })?;
    }
    Ok(events)
}
