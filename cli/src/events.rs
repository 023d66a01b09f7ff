//! `blixard events`.

use blixard_api::model::Name;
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
        table.print();
    }
    events.finish()
}

/// Prints one event per line until the output is closed.
pub(crate) async fn follow(context: &Context, of: Option<&Name>) -> Ended {
    let mut shown = 0;
    let print = |events: &Reading<Vec<Event>>| {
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

async fn get(context: &Context, of: Option<&Name>) -> Result<Reading<Vec<Event>>, Failure> {
    let mut events = read::get(context, "/v1/events", |known| Some(known.events)).await?;
    events
        .value
        .retain(|event| of.is_none_or(|of| event.about == *of));
    Ok(events)
}
