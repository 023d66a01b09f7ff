//! Runs one call at a time for each volume.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, PoisonError};

use tonic::{Response, Status};
use tracing::Instrument as _;

use crate::Result;

/// Concurrent calls on one connection. Further calls wait in the client.
pub(crate) const CALLS_MAX: u32 = 1024;

/// The volumes that have a call in progress.
#[derive(Clone, Debug, Default)]
pub(crate) struct Calls(Arc<Mutex<BTreeSet<String>>>);

struct InProgress(Calls, String);

impl Calls {
    /// The work continues if the caller gives up. Its retry is refused until then, so it never overlaps a half-done step.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        call: &'static str,
        volume: String,
        work: impl Future<Output = Result<T>> + Send + 'static,
    ) -> Result<Response<T>> {
        if !self
            .0
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .insert(volume.clone())
        {
            return Err(Status::aborted(format!(
                "another call for `{volume}` is in progress; try again"
            )));
        }
        let span = tracing::info_span!("csi", call, volume);
        let in_progress = InProgress(self.clone(), volume);
        let task = async move {
            let outcome = work.await;
            drop(in_progress);
            match &outcome {
                Ok(_) => tracing::info!("done"),
                Err(error) => tracing::warn!(code = ?error.code(), "{}", error.message()),
            }
            outcome.map(Response::new)
        };
        tokio::spawn(task.instrument(span))
            .await
            .map_err(|error| Status::internal(error.to_string()))?
    }
}

impl Drop for InProgress {
    fn drop(&mut self) {
        self.0
            .0
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .remove(&self.1);
    }
}

/// Runs work that may wait for a device or a child process.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    let span = tracing::Span::current();
    tokio::task::spawn_blocking(move || span.in_scope(work))
        .await
        .map_err(|error| Status::internal(error.to_string()))?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_call_outlives_its_caller_and_excludes_others_for_its_volume() {
        let calls = Calls::default();
        let (finish, finished) = tokio::sync::oneshot::channel::<()>();
        let first = calls.run("test", "a".to_owned(), async { Ok(finished.await.is_ok()) });
        assert!(futures_util::FutureExt::now_or_never(first).is_none());
        let retry = calls.run("test", "a".to_owned(), async { Ok(()) }).await;
        assert_eq!(retry.unwrap_err().code(), tonic::Code::Aborted);
        calls
            .run("test", "b".to_owned(), async { Ok(()) })
            .await
            .unwrap();
        finish.send(()).unwrap();
        tokio::task::yield_now().await;
        calls
            .run("test", "a".to_owned(), async { Ok(()) })
            .await
            .unwrap();
    }
}
