//! Waiting for what takes the server long, and showing how far it is.

use std::convert::Infallible;
use std::time::Duration;

use hyper::Method;
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressFinish, ProgressStyle};

use super::client::{Client, Said, export_path, operation_path, within};
use crate::control::{ExportDocument, OperationDocument, OperationState};
use crate::program::text::bytes_text;
use crate::program::{Failure, output};

/// Between two looks at an operation.
const LOOK_EVERY: Duration = Duration::from_millis(200);
/// What is done before that shows nothing.
const SHOW_AFTER: Duration = Duration::from_millis(700);

/// Asks for an operation, and waits until it has ended, unless nobody wants that.
pub(super) async fn run(
    client: &Client<'_>,
    (method, path): (Method, &str),
    body: String,
    waits: bool,
) -> Result<OperationDocument, Failure> {
    let said: Said<OperationDocument> = client.change(method, path, body).await?;
    let mut operation = said.or_refused()?;
    if !waits {
        return Ok(operation);
    }
    let bar = progress(operation.total);
    while operation.state == OperationState::Running {
        bar.set_position(operation.done);
        bar.set_message(operation.at.clone());
        // Nothing else runs meanwhile: it waits for time alone.
        within(LOOK_EVERY, std::future::pending::<()>()).await;
        let said: Said<OperationDocument> = client.look(&operation_path(&operation.id)).await?;
        operation = said.or_refused()?;
    }
    bar.finish_and_clear();
    Ok(operation)
}

/// Waits for a change of an export, and shows meanwhile what of it the store lacks, once that takes a moment.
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
        let looked: Result<Said<ExportDocument>, Failure> =
            client.look(&export_path(name, "")).await;
        // What is wrong the answer to the change says.
        if let Ok(Said::Yes(export)) = looked {
            let left = bytes_text(export.dirty_bytes);
            bar.set_message(format!("{name}: {left} not in the store yet"));
        }
        within(LOOK_EVERY, std::future::pending::<()>()).await;
    }
}

/// For what has no number, where a person watches.
pub(super) fn waiting(message: String) -> ProgressBar {
    let style = ProgressStyle::with_template("{spinner} {elapsed}: {msg}");
    let bar = ProgressBar::with_draw_target(None, ProgressDrawTarget::stderr())
        .with_style(style.expect("a template of known fields"))
        .with_finish(ProgressFinish::AndClear)
        .with_message(message);
    bar.enable_steady_tick(LOOK_EVERY);
    bar
}

/// Of so many exports; or, if that is 0, of objects of which nobody knows how many there are.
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
