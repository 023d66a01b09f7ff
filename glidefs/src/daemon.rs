//! `glidefs run`: one process from start to stop.
//!
//! ```text
//! main thread: tokio edge (HTTP API, signals, object store)      shard threads: io_uring
//!   bind the API ── start ───────────────────────────────────────► listen; open store, cache
//!   print how to connect, READY ◄──────────────────────── ready ──┤ serve NBD and control
//!   first signal: STOPPING ───────────────────────────── stop ───► drain, close clients, drain,
//!   show progress …                                                │ release clean volumes
//!   exit 0 (1 if data remains unpublished) ◄───────────── ended ──┘
//!   second signal at any time: exit 130 or 143 at once
//!
//!   upgrade: RELOADING ─────────────────────────────── handing ──► finish requests, hand over clients
//!   exec the installed binary ◄────────────────────────── ended ──┘
//! ```
//!
//! A second signal loses no acknowledged write, because the kernel already has it (promise 2) and the next start
//! resumes from the log. While the store is down, the drain keeps retrying and reports that. SIGHUP only logs what a
//! restart would change (`reload.rs`), and never kills the server, even during startup (`program/process.rs`).
//!
//! The server does not daemonize: systemd runs it in the background.

mod backup;
mod banner;
mod cache_watch;
mod credentials;
mod declared_exports;
mod drain;
mod files;
mod handover;
mod host;
mod keys;
mod nbd_tls;
mod notify;
mod ports;
mod probe;
mod reload;
mod repair;
mod restore;
mod scrub;
mod settings;
mod shard_thread;
mod upgrade;
mod verify;
mod watchdog;
mod writers;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use tokio::runtime::{Builder, Handle, Runtime};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tracing_subscriber::EnvFilter;
use world::sync::{channel, watch};

use crate::api::{self, Api};
use crate::config::{Config, Environment, FullConfig, LogFormat, LogSettings};
use crate::control::Control;
use crate::program::process::Hangups;
use crate::program::tls::Acceptor;
use crate::program::{Failure, output};
pub(crate) use backup::back_up;
pub(crate) use files::{FileAction, transfer_files};
use handover::Baton;
pub(crate) use keys::{KeyChanged, KeyWish, Renewed, SlotView, keys, renew_data_key};
use notify::Supervisor;
pub(crate) use probe::{Finding, Why, probe};
use reload::Reload;
pub(crate) use repair::{RepairArguments, repair};
pub(crate) use restore::{RestoreArguments, restore};
use shard_thread::{Ended, Orders, ShardThreads};
use upgrade::Successor;
pub(crate) use verify::verify;

/// Silences dependencies, which would log an error for every failed TLS handshake. The store error has the same
/// information and is logged once, with a remedy.
const QUIET: &str = "rustls_platform_verifier=off,aws_=off";

/// How long API requests in flight may take to finish at exit.
const EDGE_END_WAIT_MAX: Duration = Duration::from_millis(500);
/// Roughly the sync interval, since each sync leaves a few MB of free heap.
const HEAP_TRIM_EVERY: Duration = Duration::from_secs(10);

/// Queued upgrade requests. The first to succeed replaces the process.
const UPGRADES_ASKED_MAX: usize = 4;

/// What the process does after it stops serving.
enum After {
    Exit(ExitCode),
    /// Execute the new binary and pass it this state.
    Replaced(Baton),
}

/// Serves until a signal. `named` is the file that the configuration came from, if one was named.
pub(crate) fn run(
    config: FullConfig,
    named: Option<PathBuf>,
    environment: &Environment,
    hangups: Hangups,
) -> Result<ExitCode, Failure> {
    world::linux::return_large_buffers();
    start_logging(&config.log);
    crate::program::process::prepare_to_serve();
    for warning in config.warnings() {
        tracing::warn!("{warning}");
    }
    let supervisor = Supervisor::from(environment);
    let successor = Successor::new(&config, named.clone(), environment);
    let reload = Reload::new(config.clone(), named, environment.clone());
    let runtime = edge()?;
    let serving = serve(config, reload, hangups, (&supervisor, &successor));
    match runtime.block_on(Box::pin(serving)) {
        Ok(After::Replaced(baton)) => {
            // Do not wait for the runtime, because clients are stalled until the new process serves.
            runtime.shutdown_background();
            // Reset the watchdog, so that the new process has the full timeout to start.
            supervisor.alive();
            Err(successor.start(baton))
        }
        outcome => {
            runtime.shutdown_timeout(EDGE_END_WAIT_MAX);
            outcome.map(|after| match after {
                After::Exit(code) => code,
                After::Replaced(_) => unreachable!("handled above"),
            })
        }
    }
}

/// Periodically returns free heap pages to the kernel. Never returns.
#[expect(clippy::disallowed_methods, reason = "edge: real time")]
async fn keep_heap_small() {
    loop {
        tokio::time::sleep(HEAP_TRIM_EVERY).await;
        world::linux::return_free_pages();
    }
}

async fn serve(
    config: FullConfig,
    reload: Reload,
    hangups: Hangups,
    (supervisor, successor): (&Supervisor, &Successor),
) -> Result<After, Failure> {
    let mut signals = Signals::new()?;
    // The handler was installed at process start. Signals received during startup are handled once the server is ready.
    let hangups = hangups
        .into_signal()
        .map_or_else(|| listen(SignalKind::hangup()), Ok)?;
    // Bind before starting the shards, so that a port conflict fails before the slow cache recovery.
    let (tls_addresses, tls_clients) = nbd_tls::listen(&config).await?;
    let (control, requests) = Control::with_reasons();
    let (stop, stopping) = watch::channel(false);
    let (hand_over, handing) = watch::channel(false);
    let (upgrades, upgrades_asked) = channel(UPGRADES_ASKED_MAX);
    let api = Api::new(control.clone(), config.api.token.clone(), stopping.clone())
        .upgradable(upgrades, successor.upgrades)
        .listening_on(config.api.address, &config.api_hosts);
    let fault = api.fault();
    spawn(scrub::run(config.clone(), api.scrub_setting(), api.scrub()));
    let declared = declared_exports::create(config.exports.clone(), control.clone(), api.fault());
    let api_url = start_api(&config, api).await?;
    let reloads = reload.answer(hangups, supervisor.clone(), stopping.clone());

    let orders = Orders {
        stopping: stopping.clone(),
        handing,
        baton: successor.baton(),
        tls_clients,
    };
    let mut shard = ShardThreads::start(&config, requests, orders, &Handle::current())?;
    let started = ready_or_signal(shard.ready(), signals.next()).await;
    let ready = started.unwrap_or_else(|signal| stop_at_once(signal))?;
    Box::pin(declared).await;
    spawn(shard.cache_watch().run(control.clone(), fault));
    tracing::info!(config = %config.origin, "ready");
    output::line(banner::text(&config, &ready, &tls_addresses, &api_url));
    supervisor.ready();
    if let Some(wait_max) = supervisor.watchdog {
        spawn(watchdog::keep_telling(
            supervisor.clone(),
            wait_max,
            control.clone(),
        ));
    }
    spawn(reloads);
    spawn(keep_heap_small());
    let (go, mut going) = watch::channel(false);
    let answering = successor.clone();
    spawn(answering.answer(upgrades_asked, control.clone(), go));

    let first = tokio::select! {
        signal = signals.next() => signal,
        ended = shard.ended() => return Err(died(ended)),
        Ok(_) = going.wait_for(|go| *go) => {
            supervisor.reloading();
            hand_over.send_replace(true);
            let ended = tokio::select! {
                ended = shard.ended() => ended,
                // Exit now, because the next process would not see the signal.
                signal = signals.next() => stop_at_once(signal),
            };
            return match ended {
                Ended::Stopped(left) => Ok(After::Replaced(left.baton)),
                failed @ Ended::Failed(_) => Err(died(failed)),
            };
        }
    };
    supervisor.stopping();
    announce_drain(first);
    stop.send_replace(true);
    Box::pin(drained(&config, &control, shard, signals)).await
}

/// Waits until the shards serve, or a signal aborts the start. Once they serve, clients may have written, so a signal
/// stays pending and starts a drain later.
async fn ready_or_signal<T>(
    ready: impl Future<Output = T>,
    signal: impl Future<Output = Received>,
) -> Result<T, Received> {
    tokio::select! {
        biased;
        ready = ready => Ok(ready),
        signal = signal => Err(signal),
    }
}

/// Returns its URL.
async fn start_api(config: &FullConfig, api: Api) -> Result<String, Failure> {
    spawn(credentials::reload_api_token(
        config.api_token_file.clone(),
        api.token(),
    ));
    let tls = config
        .api_tls
        .as_ref()
        .map(Acceptor::reloading)
        .transpose()?;
    let is_in_use = |error: &api::BindError| matches!(error, api::BindError::InUse { .. });
    let listener = ports::bind_once_free(config.api.address, api::bind, is_in_use)
        .await
        .map_err(|error| Failure::unusable(error.to_string()))?;
    let url = format!(
        "{}://{}",
        if tls.is_some() { "https" } else { "http" },
        listener.local_addr().unwrap_or(config.api.address)
    );
    spawn(api::serve_with(listener, api.router(), tls));
    Ok(url)
}

fn announce_drain(signal: Received) {
    output::notice(format!(
        "{}: draining to the store. Send the signal again to stop immediately; acknowledged writes stay in the cache.",
        signal.name
    ));
}

/// Waits for the shards to drain, and shows their progress.
async fn drained(
    config: &Config,
    control: &Control,
    mut shard: ShardThreads,
    mut signals: Signals,
) -> Result<After, Failure> {
    let mut progress = drain::Progress::new(&config.cache.dir, output::is_watched());
    let ended = tokio::select! {
        ended = drain::watch(control, shard.ended(), &mut progress) => ended,
        signal = signals.next() => {
            progress.finish();
            stop_at_once(signal)
        }
    };
    match ended {
        Ended::Stopped(left) => {
            let (text, code) = drain::farewell(&left, &config.cache.dir);
            output::notice(text);
            Ok(After::Exit(code))
        }
        ended @ Ended::Failed(_) => Err(died(ended)),
    }
}

fn died(ended: Ended) -> Failure {
    match ended {
        Ended::Failed(failure) => failure,
        Ended::Stopped(_) => Failure::refused("the data path stopped unexpectedly"),
    }
}

/// Exits without closing or flushing anything. This is safe for the same reason that a crash is.
#[expect(
    clippy::exit,
    reason = "a second signal means now; all threads end with the process"
)]
fn stop_at_once(signal: Received) -> ! {
    output::notice(format!("{}: stopping immediately.", signal.name));
    std::process::exit(signal.exit_code)
}

/// A signal that asks to stop.
#[derive(Clone, Copy, Debug)]
struct Received {
    name: &'static str,
    exit_code: i32,
}

#[derive(Debug)]
struct Signals {
    terminate: Signal,
    interrupt: Signal,
}

impl Signals {
    fn new() -> Result<Self, Failure> {
        Ok(Self {
            terminate: listen(SignalKind::terminate())?,
            interrupt: listen(SignalKind::interrupt())?,
        })
    }

    async fn next(&mut self) -> Received {
        tokio::select! {
            _ = self.terminate.recv() => Received { name: "SIGTERM", exit_code: 143 },
            _ = self.interrupt.recv() => Received { name: "SIGINT", exit_code: 130 },
        }
    }
}

fn listen(kind: SignalKind) -> Result<Signal, Failure> {
    signal(kind)
        .map_err(|error| Failure::refused(format!("cannot install signal handlers: {error}")))
}

fn edge() -> Result<Runtime, Failure> {
    Builder::new_multi_thread()
        .worker_threads(host::Host::detect().store_threads())
        .thread_name("edge")
        .enable_all()
        .build()
        .map_err(|error| Failure::refused(format!("cannot start threads: {error}")))
}

#[expect(
    clippy::disallowed_methods,
    reason = "edge: the API's accept loop and the scrub"
)]
fn spawn(task: impl Future<Output = ()> + Send + 'static) {
    tokio::spawn(task);
}

pub(crate) fn start_logging(settings: &LogSettings) {
    let wanted = EnvFilter::try_new(format!(
        "{QUIET},{}",
        crate::compat::log_filter(&settings.filter)
    ));
    let filter = wanted.unwrap_or_else(|_| EnvFilter::new("info"));
    let builder = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(std::io::stderr)
        .with_ansi(output::is_watched());
    let started = match settings.format {
        LogFormat::Text => builder.try_init(),
        LogFormat::Json => builder.json().try_init(),
    };
    if let Err(error) = started {
        output::notice(format!("cannot set up logging: {error}"));
        return;
    }
    // Log panics in the configured format, or a log collector would miss them.
    std::panic::set_hook(Box::new(|panic| {
        tracing::error!(%panic, "this is a bug in glidefs: restart the server and report this line; no acknowledged writes are lost");
    }));
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use super::{Received, ready_or_signal};

    const TERMINATE: Received = Received {
        name: "SIGTERM",
        exit_code: 143,
    };

    #[tokio::test]
    async fn a_signal_aborts_the_start_only_before_the_shards_serve() {
        let early = ready_or_signal(pending::<()>(), ready(TERMINATE)).await;
        assert_eq!(early.map_err(|it| it.exit_code), Err(143));
        // An unbiased `select!` picks a branch at random.
        for _ in 0..64 {
            assert!(ready_or_signal(ready(()), ready(TERMINATE)).await.is_ok());
        }
    }
}
