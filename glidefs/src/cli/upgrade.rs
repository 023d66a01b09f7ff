//! `glidefs upgrade`: replaces the server with the installed binary while its clients stay connected.

use std::process::ExitCode;
use std::time::Duration;

use serde::Serialize;

use glidefs_client::server;

use super::Remote;
use super::client::{Client, Said, block_on, within};
use super::operation::waiting;

use crate::program::{Failure, output};

/// Poll interval while waiting for the new process.
const LOOK_EVERY: Duration = Duration::from_millis(50);
/// Generous: reading a 64 GB cache takes a few seconds.
const WAIT_MAX: Duration = Duration::from_secs(120);
const LOOKS_MAX: u128 = WAIT_MAX.as_millis() / LOOK_EVERY.as_millis();

#[derive(Debug, Serialize)]
struct Upgraded {
    from: String,
    to: String,
    upgrades: u32,
}

pub(super) fn run(remote: &Remote, as_json: bool) -> Result<ExitCode, Failure> {
    let upgraded = Client::new(remote).and_then(|client| block_on(upgrade(&client)))?;
    if as_json {
        output::json(&upgraded);
    } else {
        let Upgraded { from, to, .. } = upgraded;
        output::line(format!(
            "Upgraded the server from glidefs {from} to glidefs {to}."
        ));
    }
    Ok(ExitCode::SUCCESS)
}

async fn upgrade(client: &Client<'_>) -> Result<Upgraded, Failure> {
    let before = client.send(server::health()).await?.or_refused()?;
    let said = client.send(server::upgrade());
    // On a busy host the process may be replaced before it sends its response. `/healthz` then shows the outcome.
    let (wanted, lost) = match said.await {
        Ok(said) => (said.or_refused()?.upgrades, None),
        Err(lost) => (before.upgrades + 1, Some(lost)),
    };
    let bar = waiting("waiting for the new server".to_owned());
    for _look in 0..LOOKS_MAX {
        // The API is briefly unreachable, so ignore errors.
        let now = client.send_within(LOOK_EVERY, server::health());
        if let Ok(Said::Yes(now)) = now.await {
            if now.upgrades >= wanted {
                bar.finish_and_clear();
                return Ok(Upgraded {
                    from: before.version,
                    to: now.version,
                    upgrades: now.upgrades,
                });
            }
            if let Some(lost) = lost {
                bar.finish_and_clear();
                return Err(lost);
            }
        }
        within(LOOK_EVERY, std::future::pending::<()>()).await;
    }
    bar.finish_and_clear();
    Err(Failure::refused(format!(
        "the new server did not respond within {} s; no acknowledged writes are lost. Check its log, and restart the server if it has exited",
        WAIT_MAX.as_secs()
    )))
}
