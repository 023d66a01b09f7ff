//! Waits for long-running server operations and shows their progress.

use std::convert::Infallible;
use std::time::Duration;

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressFinish, ProgressStyle};

use glidefs_client::{Call, Export, server};

use super::client::{Client, Said, within};
use crate::control::{OperationDocument, OperationState};
use crate::program::text::bytes_text;
use crate::program::{Failure, output};

/// Poll interval.
const LOOK_EVERY: Duration = Duration::from_millis(200);
/// Requests that finish sooner show no progress.
const SHOW_AFTER: Duration = Duration::from_millis(700);

/// Starts an operation and, if `waits` is set, polls it until it ends.
pub(super) async fn run(
    client: &Client<'_>,
    call: Call<OperationDocument>,
    waits: bool,
) -> Result<OperationDocument, Failure> {
    let mut operation = client.send(call).await?.or_refused()?;
    if !waits {
        return Ok(operation);
    }
    let bar = progress(operation.total);
    while operation.state == OperationState::Running {
        bar.set_position(operation.done);
        bar.set_message(operation.at.clone());
        // Sleep.
        within(LOOK_EVERY, std::future::pending::<()>()).await;
        operation = client
            .send(server::operation(&operation.id))
            .await?
            .or_refused()?;
    }
    bar.finish_and_clear();
    Ok(operation)
}

/// Waits for a request that changes an export. If that takes a while, shows the export's dirty bytes meanwhile.
pub(super) async fn watched<T>(
    client: &Client<'_>,
    name: &str,
    change: impl Future<Output = Result<Said<T>, Failure>>,
) -> Result<Said<T>, Failure> {
    if !output::is_watched() {
        return change.await;
    }
    tokio::select! {
        said = change => said,
        never = show_dirty(client, name) => match never {},
    }
}

async fn show_dirty(client: &Client<'_>, name: &str) -> Infallible {
    within(SHOW_AFTER, std::future::pending::<()>()).await;
    let bar = waiting(String::new());
    loop {
        let looked = client.send(Export::named(name).get()).await;
        // Ignore errors: the response to `change` reports them.
        if let Ok(Said::Yes(export)) = looked {
            let left = bytes_text(export.dirty_bytes);
            bar.set_message(format!("{name}: {left} not in the store yet"));
        }
        within(LOOK_EVERY, std::future::pending::<()>()).await;
    }
}

/// A spinner for work without measurable progress.
pub(super) fn waiting(message: String) -> ProgressBar {
    let style = ProgressStyle::with_template("{spinner} {elapsed}: {msg}");
    let bar = ProgressBar::with_draw_target(None, ProgressDrawTarget::stderr())
        .with_style(style.expect("a template of known fields"))
        .with_finish(ProgressFinish::AndClear)
        .with_message(message);
    bar.enable_steady_tick(LOOK_EVERY);
    bar
}

/// Counts progress out of `exports`. If that is 0, counts deleted objects, whose total is unknown.
fn progress(exports: u64) -> ProgressBar {
    let target = if output::is_watched() {
        ProgressDrawTarget::stderr()
    } else {
        ProgressDrawTarget::hidden()
    };
    let (template, len) = match exports {
        0 => ("{spinner} {pos} objects deleted, {elapsed}: {msg}", None),
        exports => (
            "{spinner} {pos} of {len} exports, {elapsed}: {msg}",
            Some(exports),
        ),
    };
    let style = ProgressStyle::with_template(template).expect("a template of known fields");
    let bar = ProgressBar::with_draw_target(len, target).with_style(style);
    bar.enable_steady_tick(LOOK_EVERY);
    bar
}
