//! `blixard fn logs`.

use std::collections::BTreeMap;

use blixard_api::function::LogRecord;
use blixard_api::model::Name;
use hyper::Method;
use serde_json::json;

use crate::kind::FUNCTION;
use crate::{Context, Ended, LOOK_EVERY, output};

/// With `--json`, prints one record per line, once its invocation has finished.
pub(super) async fn print(context: &Context, name: &Name, follow: bool) -> Ended {
    let path = format!("{}/{name}/logs", FUNCTION.path());
    // `printed` has the output so far of each running invocation.
    let (mut cursors, mut printed) = (
        BTreeMap::<String, u64>::new(),
        BTreeMap::<String, String>::new(),
    );
    loop {
        for it in context
            .ask::<Vec<LogRecord>>(Method::POST, &path, Some(&json!(cursors)))
            .await?
        {
            let status = format!(
                "{:.1} ms: {}",
                it.duration_ms,
                it.error.as_deref().unwrap_or("ok")
            );
            match context.json {
                true => output::line(&json!(it).to_string()),
                false => show(
                    &it,
                    &status,
                    unseen(&it.output, printed.remove(&it.id).as_ref()),
                ),
            }
            cursors.insert(it.node, it.sequence);
        }
        if !follow || !output::has_reader() {
            return Ok(());
        }
        if !context.json {
            let running: Vec<LogRecord> = context
                .ask(
                    Method::POST,
                    &format!("{path}?running=true"),
                    Some(&json!(cursors)),
                )
                .await?;
            // A node of an earlier release returns finished ones.
            for it in running.into_iter().filter(|it| it.sequence == 0) {
                let lines = &it.output[..it.output.rfind('\n').map_or(0, |at| at + 1)];
                let new = unseen(lines, printed.get(&it.id));
                if !new.is_empty() {
                    show(&it, "running", new);
                    printed.insert(it.id.clone(), lines.to_owned());
                }
            }
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

/// A node keeps only the end of a long output, so that may start inside what was printed.
fn unseen<'a>(output: &'a str, printed: Option<&String>) -> &'a str {
    const OVERLAP_BYTES: usize = 1024;
    let printed = printed.map_or("", String::as_str);
    let end = &printed[printed.ceil_char_boundary(printed.len().saturating_sub(OVERLAP_BYTES))..];
    output
        .strip_prefix(printed)
        .or_else(|| Some(output.split_once(end)?.1))
        .unwrap_or(output)
}

fn show(record: &LogRecord, status: &str, text: &str) {
    let LogRecord {
        id, node, version, ..
    } = record;
    let (time, start) = (output::time(record.at_ms), record.start.as_str());
    let lines: String = text.lines().map(|line| format!("\n  {line}")).collect();
    output::line(&format!(
        "{time} {id} version {version} on {node}, {start}, {status}{lines}"
    ));
}
