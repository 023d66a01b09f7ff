//! Creates or grows the exports that the configuration declares. It never shrinks, deletes or takes over a volume.
#![expect(clippy::disallowed_methods, reason = "edge: real time")]

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use world::sync::watch;

use crate::control::{Control, ControlError, ControlErrorKind, PutDocument, Request};

/// A store outage delays readiness by this much at most. The work then continues in the background.
const READY_WAIT_MAX: Duration = Duration::from_secs(10);
const RETRY_PAUSE: Duration = Duration::from_secs(5);
const CONCURRENT_MAX: usize = 64;

/// The health check fails from this call until the returned future completes.
pub(super) fn create(
    exports: BTreeMap<String, f64>,
    control: Control,
    fault: watch::Sender<Option<String>>,
) -> impl Future<Output = ()> {
    fault.send_replace((!exports.is_empty()).then(|| "creating the declared exports".to_owned()));
    let all = async move {
        let control = &control;
        stream::iter(exports)
            .for_each_concurrent(CONCURRENT_MAX, |(name, size_gb)| async move {
                while let Err(error) = ensure(control, &name, size_gb).await {
                    if error.kind != ControlErrorKind::Unavailable {
                        tracing::warn!(
                            export = name,
                            error = error.message,
                            "cannot create or grow a declared export"
                        );
                        break;
                    }
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
            })
            .await;
    };
    async move {
        if tokio::time::timeout(READY_WAIT_MAX, tokio::spawn(all))
            .await
            .is_err()
        {
            tracing::warn!("some declared exports are waiting for the store");
        }
        fault.send_replace(None);
    }
}

async fn ensure(control: &Control, name: &str, size_gb: f64) -> Result<(), ControlError> {
    match control
        .ask(|reply| Request::Get(name.to_owned(), reply))
        .await
    {
        Ok(export)
            if export.size_bytes as f64 >= size_gb * f64::from(1 << 30)
                && export.role != "deleted" =>
        {
            Ok(())
        }
        Err(error) if error.kind != ControlErrorKind::NotFound => Err(error),
        _ => control
            .ask(|reply| {
                Request::Put(
                    name.to_owned(),
                    PutDocument {
                        size_gb: Some(size_gb),
                        limits: None,
                    },
                    reply,
                )
            })
            .await
            .map(drop),
    }
}
