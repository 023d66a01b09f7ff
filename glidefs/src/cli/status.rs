//! `glidefs status`: reports whether it is safe to stop the server, as text or JSON and in the exit code.

use std::process::ExitCode;
use std::time::Duration;

use serde::Serialize;

use glidefs_client::server;

use super::Remote;
use super::client::{Client, block_on};
use crate::control::{ExportDocument, ServerDocument};
use crate::program::text::{bytes_text, duration_text, table};
use crate::program::{Failure, output};

/// The status report.
#[derive(Clone, Debug, PartialEq, Serialize)]
struct Answer {
    /// All acknowledged writes are in the store.
    safe: bool,
    dirty_bytes: u64,
    oldest_dirty_age_ms: u64,
    /// Why the log stopped, if it did.
    stopped: Option<String>,
    exports: usize,
    /// Exports with unpublished data.
    dirty_exports: Vec<Dirty>,
    /// Exports that lost writes, where the loss has not been accepted.
    damaged_exports: Vec<String>,
    /// Part of the log is lost, so more exports may prove damaged once the store has been checked.
    forgotten: bool,
}

#[derive(Clone, Debug, PartialEq, Serialize)]
struct Dirty {
    name: String,
    role: String,
    dirty_bytes: u64,
    dirty_age_ms: u64,
    clients: u32,
}

/// The JSON output when the status cannot be fetched.
#[derive(Debug, Serialize)]
struct NoAnswer<'a> {
    safe: Option<bool>,
    error: &'a str,
}

pub(super) fn run(remote: &Remote, as_json: bool) -> Result<ExitCode, Failure> {
    let asked = Client::new(remote).and_then(|client| block_on(ask(&client)));
    let answer = match asked {
        Ok(answer) => answer,
        Err(failure) => {
            // Exit code 1 must mean that data is at risk, so any failure to get the status exits with 2.
            let failure = Failure::unusable(failure.message);
            if as_json {
                output::json(&NoAnswer {
                    safe: None,
                    error: &failure.message,
                });
            }
            return Err(failure);
        }
    };
    if as_json {
        output::json(&answer);
    } else {
        output::line(answer.text());
    }
    Ok(if answer.safe {
        ExitCode::SUCCESS
    } else {
        ExitCode::from(1)
    })
}

async fn ask(client: &Client<'_>) -> Result<Answer, Failure> {
    let server = client.send(server::status()).await?;
    let exports = client.send(server::exports()).await?;
    Ok(judge(&server.or_refused()?, exports.or_refused()?))
}

/// Stopping is safe if neither an export nor the log as a whole holds unpublished data. The log's total includes
/// exports that are closed or were taken over.
fn judge(server: &ServerDocument, exports: Vec<ExportDocument>) -> Answer {
    let count = exports.len();
    let damaged = exports.iter().filter(|export| export.damage.is_some());
    let damaged: Vec<String> = damaged.map(|export| export.name.clone()).collect();
    let mut dirty: Vec<Dirty> = exports
        .into_iter()
        .filter(|export| export.dirty_bytes > 0 || !export.published)
        .map(|export| Dirty {
            name: export.name,
            role: export.role,
            dirty_bytes: export.dirty_bytes,
            dirty_age_ms: export.dirty_age_ms,
            clients: export.clients,
        })
        .collect();
    dirty.sort_by(|left, right| {
        let oldest_first = right.dirty_age_ms.cmp(&left.dirty_age_ms);
        oldest_first.then_with(|| left.name.cmp(&right.name))
    });
    let listed: u64 = dirty.iter().map(|export| export.dirty_bytes).sum();
    let dirty_bytes = server.dirty_bytes.max(listed);
    Answer {
        safe: dirty_bytes == 0 && dirty.is_empty() && damaged.is_empty() && !server.forgotten,
        dirty_bytes,
        oldest_dirty_age_ms: dirty.first().map_or(0, |export| export.dirty_age_ms),
        stopped: server.stopped.clone(),
        exports: count,
        dirty_exports: dirty,
        damaged_exports: damaged,
        forgotten: server.forgotten,
    }
}

impl Answer {
    fn text(&self) -> String {
        let mut text = if self.safe {
            format!(
                "Safe to stop: all data is in the store (exports: {}).",
                self.exports
            )
        } else if self.dirty_bytes == 0 {
            "NOT safe to stop: some data is not in the store.".to_owned()
        } else {
            format!(
                "NOT safe to stop: {} are not in the store yet.",
                bytes_text(self.dirty_bytes)
            )
        };
        if let Some(why) = &self.stopped {
            text.push_str(&format!("\nThe cache log has stopped: {why}"));
        }
        if self.forgotten {
            text.push_str(
                "\nPart of the cache log is lost. The server is waiting for the store to identify the affected exports.",
            );
        }
        for name in &self.damaged_exports {
            text.push_str(&format!(
                "\nWrites to {name} are missing, and only the cache directory records the loss: see `glidefs export get {name}`."
            ));
        }
        if !self.dirty_exports.is_empty() {
            let rows: Vec<_> = self
                .dirty_exports
                .iter()
                .map(|export| {
                    [
                        export.name.clone(),
                        bytes_text(export.dirty_bytes),
                        duration_text(Duration::from_millis(export.dirty_age_ms)),
                        export.role.clone(),
                        export.clients.to_string(),
                    ]
                })
                .collect();
            text.push_str("\n\n");
            text.push_str(&table(
                ["EXPORT", "DIRTY", "OLDEST", "ROLE", "CLIENTS"],
                &rows,
            ));
        }
        if self.dirty_bytes > 0 {
            text.push_str(
                "\n\nSIGTERM drains all exports before the server exits. If the server is killed, \
                 these writes remain in its cache directory: do not delete it.",
            );
            let lasting = |role: &str| matches!(role, "fenced" | "vanished" | "damaged");
            if self.dirty_exports.iter().any(|it| lasting(&it.role)) {
                text.push_str(
                    "\nFenced, vanished or damaged exports cannot be drained. Their writes stay in the cache \
                     directory until you accept their loss (`glidefs export delete NAME` explains how).",
                );
            }
            if self.dirty_exports.iter().any(|it| it.role == "closed") {
                text.push_str(
                    "\nIf another node has taken over a closed export, its writes cannot be drained: see `glidefs salvage list`.",
                );
            }
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::{DamageDocument, IoDocument};

    fn export(name: &str, dirty_bytes: u64, dirty_age_ms: u64) -> ExportDocument {
        ExportDocument {
            name: name.into(),
            volume: "1f".repeat(16),
            size_bytes: 1 << 30,
            role: "read-write".into(),
            epoch: 1,
            generation: 0,
            owner: String::new(),
            parent: None,
            group: None,
            published: true,
            clients: 1,
            dirty_bytes,
            dirty_age_ms,
            cached_bytes: 0,
            published_seq: 0,
            published_at: String::new(),
            last_seq: 0,
            stored_bytes: 0,
            dead_bytes: 0,
            damage: None,
            warm: None,
            limits: None,
            io: IoDocument::default(),
        }
    }

    fn server(dirty_bytes: u64) -> ServerDocument {
        ServerDocument {
            version: String::new(),
            cache_id: String::new(),
            cache_bytes: 0,
            cache_used_bytes: 0,
            dirty_bytes,
            exports: 0,
            clients: 0,
            stopped: None,
            forgotten: false,
        }
    }

    #[test]
    fn safe_only_if_nothing_is_dirty_anywhere() {
        let clean = judge(&server(0), vec![export("a", 0, 0)]);
        assert!(clean.safe);
        assert!(clean.text().starts_with("Safe to stop"));
        assert!(judge(&server(0), Vec::new()).safe);
        assert!(!judge(&server(0), vec![export("a", 512, 5)]).safe);
        let salvage = judge(&server(4096), vec![export("a", 0, 0)]);
        assert!(!salvage.safe, "the log holds what no export lists");
        let mut fork = export("a", 0, 0);
        fork.published = false;
        assert!(!judge(&server(0), vec![fork]).safe);
    }

    #[test]
    fn writes_of_a_closed_export_point_to_salvage() {
        let text = |export| judge(&server(0), vec![export]).text();
        let mut export = export("a", 512, 5);
        assert!(!text(export.clone()).contains("glidefs salvage list"));
        export.role = "closed".into();
        assert!(text(export).contains("glidefs salvage list"));
    }

    #[test]
    fn what_can_never_be_drained_is_said() {
        let mut fenced = export("a", 512, 5);
        assert!(
            !judge(&server(0), vec![fenced.clone()])
                .text()
                .contains("cannot be drained")
        );
        fenced.role = "fenced".into();
        assert!(
            judge(&server(0), vec![fenced])
                .text()
                .contains("cannot be drained")
        );
    }

    #[test]
    fn a_loss_is_not_safe_though_nothing_is_dirty() {
        let mut damaged = export("a", 0, 0);
        damaged.damage = Some(DamageDocument {
            what: "writes 2 to 2 are missing".into(),
            kept_seq: 1,
        });
        let answer = judge(&server(0), vec![damaged]);
        assert!(!answer.safe);
        assert!(answer.text().contains("Writes to a are missing"));
        let mut unasked = server(0);
        unasked.forgotten = true;
        assert!(!judge(&unasked, Vec::new()).safe);
    }

    #[test]
    fn dirty_exports_are_listed_oldest_first() {
        let answer = judge(
            &server(0),
            vec![export("young", 4096, 10), export("old", 8192, 3_400)],
        );
        assert_eq!(answer.oldest_dirty_age_ms, 3_400);
        let text = answer.text();
        assert!(text.contains("NOT safe to stop: 12 KiB"));
        let old = text.find("old ").expect("listed");
        assert!(old < text.find("young").expect("listed"));
        assert!(text.contains("3.4 s"));
    }

    #[test]
    fn a_stopped_log_is_told() {
        let mut server = server(0);
        server.stopped = Some("fsync failed".into());
        assert!(judge(&server, Vec::new()).text().contains("fsync failed"));
    }
}
