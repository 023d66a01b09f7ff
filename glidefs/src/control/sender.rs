//! The sending end of a shard's control queue.

use std::sync::Arc;

use world::sync::{OwnedSemaphorePermit, Receiver, Semaphore, Sender, channel, oneshot};

use super::{
    ControlError, ControlErrorKind, Envelope, ExportDocument, PrepareDocument, Reply, Request,
    RequestError, Responder,
};

/// Requests that wait for the shard. A full queue makes the API wait.
pub const CONTROL_QUEUE_MAX: usize = 64;
/// API requests of one kind (changes, reads or lease confirmations) that may be queued or running.
pub(crate) const REQUESTS_MAX: usize = 8192;

/// Concurrent prepare requests. Any more are rejected and must be retried.
const PREPARATIONS_MAX: usize = REQUESTS_MAX;

/// Each redirect needs the export to change shards again, so a second one is already rare.
const REDIRECTS_MAX: u32 = 3;

/// Sends control requests to a shard.
#[derive(Clone, Debug)]
pub struct Control {
    queue: Queue,
    preparations: Arc<Semaphore>,
}

#[derive(Clone, Debug)]
enum Queue {
    /// The released form, whose errors have only their kind.
    Requests(Sender<Request>),
    Envelopes(Sender<Envelope>),
}

impl Control {
    /// Returns the sender, and the receiver for the shard.
    pub fn new() -> (Self, Receiver<Request>) {
        let (sender, receiver) = channel(CONTROL_QUEUE_MAX);
        (Self::over(Queue::Requests(sender)), receiver)
    }

    /// Like [`Self::new`], and errors keep their reasons.
    pub(crate) fn with_reasons() -> (Self, Receiver<Envelope>) {
        let (sender, receiver) = channel(CONTROL_QUEUE_MAX);
        (Self::over(Queue::Envelopes(sender)), receiver)
    }

    fn over(queue: Queue) -> Self {
        Self {
            queue,
            preparations: Arc::new(Semaphore::new(PREPARATIONS_MAX)),
        }
    }

    /// Prepares an export for a promote. Rejected during an upgrade, because the next process would not know that the
    /// export is prepared, and the guest would find its disk read-only.
    pub async fn prepare(
        &self,
        name: String,
        wanted: PrepareDocument,
    ) -> Result<ExportDocument, ControlError> {
        Ok(self.call_prepare(name, wanted).await?)
    }

    pub(crate) async fn call_prepare(
        &self,
        name: String,
        wanted: PrepareDocument,
    ) -> Result<ExportDocument, RequestError> {
        let Ok(_underway) = self.preparations.try_acquire() else {
            let text = "the server is being upgraded; try again shortly";
            return Err(RequestError::new(ControlErrorKind::Unavailable, text));
        };
        self.call(|reply| Request::Prepare(name, wanted, reply))
            .await
    }

    /// Blocks prepare requests until the permit is dropped. Returns `None` while one is in progress.
    pub(crate) fn no_preparations(&self) -> Option<OwnedSemaphorePermit> {
        let all = u32::try_from(PREPARATIONS_MAX).expect("few");
        Arc::clone(&self.preparations)
            .try_acquire_many_owned(all)
            .ok()
    }

    /// Sends a request and awaits the reply: `control.ask(|reply| Request::Get(name, reply)).await`.
    pub async fn ask<T>(
        &self,
        request: impl FnOnce(Reply<T>) -> Request,
    ) -> Result<T, ControlError> {
        Ok(self.call_once(request).await.0?)
    }

    /// Like [`Self::ask`], with the reason of an error. Repeats a request that reached the wrong shard, which happens
    /// when another request opens the export or its group meanwhile.
    pub(crate) async fn call<T>(
        &self,
        request: impl FnOnce(Reply<T>) -> Request + Clone,
    ) -> Result<T, RequestError> {
        let mut redirects = 0;
        loop {
            match self.call_once(request.clone()).await {
                (Err(_), true) if redirects < REDIRECTS_MAX => redirects += 1,
                (answer, _) => return answer,
            }
        }
    }

    /// Also returns whether the request was misrouted.
    async fn call_once<T>(
        &self,
        request: impl FnOnce(Reply<T>) -> Request,
    ) -> (Result<T, RequestError>, bool) {
        let ((reply, answer), (responder, mut details)) = (oneshot::channel(), Responder::new());
        self.pass(request(reply), responder).await;
        let Ok(answer) = answer.await else {
            return (Err(RequestError::shutting_down()), false);
        };
        let details = details.try_recv().unwrap_or_default();
        let answer = answer.map_err(|error| RequestError::from(error).because(details.reason));
        (answer, details.is_misrouted)
    }

    /// Forwards a request with its own reply channel. If the shard has stopped, the requester sees that channel close.
    pub(crate) async fn pass(&self, request: Request, responder: Responder) {
        match &self.queue {
            Queue::Requests(sender) => drop(sender.send(request).await),
            Queue::Envelopes(sender) => drop(sender.send(Envelope { request, responder }).await),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    use super::*;

    #[test]
    fn nothing_is_prepared_while_the_process_is_replaced() {
        let (control, mut requests) = Control::new();
        let mut cx = Context::from_waker(Waker::noop());
        let prepare = || control.prepare("vm".to_owned(), PrepareDocument::default());
        {
            let mut underway = pin!(prepare());
            assert!(underway.as_mut().poll(&mut cx).is_pending());
            assert!(control.no_preparations().is_none(), "one is under way");
            drop(requests.try_recv().expect("asked"));
            assert!(underway.poll(&mut cx).is_ready());
        }
        let quiet = control.no_preparations().expect("it has ended");
        match pin!(prepare()).poll(&mut cx) {
            Poll::Ready(Err(refused)) => assert_eq!(refused.kind, ControlErrorKind::Unavailable),
            other => panic!("{other:?}"),
        }
        drop(quiet);
        assert!(pin!(prepare()).poll(&mut cx).is_pending());
    }
}
