//! Waits for the first of several futures and drops the rest.
//!
//! Race only cancellation-safe futures, such as timers, notifications and state checks. Never race a write, a cut or a
//! publish.

use std::future::Future;
use std::pin::pin;
use std::task::Poll;

/// The output of the future that finished first.
#[derive(Debug)]
pub enum First<A, B> {
    Left(A),
    Right(B),
}

/// If both are ready, `left` wins, which keeps simulations deterministic.
pub async fn race<A, B>(left: A, right: B) -> First<A::Output, B::Output>
where
    A: Future,
    B: Future,
{
    let (mut left, mut right) = (pin!(left), pin!(right));
    std::future::poll_fn(|cx| {
        if let Poll::Ready(value) = left.as_mut().poll(cx) {
            return Poll::Ready(First::Left(value));
        }
        right.as_mut().poll(cx).map(First::Right)
    })
    .await
}

/// Returns when any future completes, dropping the others.
pub async fn any<F: Future<Output = ()>>(futures: Vec<F>) {
    let mut waiting: Vec<_> = futures.into_iter().map(Box::pin).collect();
    std::future::poll_fn(|cx| {
        let is_done = waiting.iter_mut().any(|it| it.as_mut().poll(cx).is_ready());
        match is_done {
            true => Poll::Ready(()),
            false => Poll::Pending,
        }
    })
    .await;
}

/// Runs all futures to completion within this task, so that none outlives it.
pub async fn join_all<F: Future<Output = ()>>(futures: Vec<F>) {
    let mut running: Vec<_> = futures.into_iter().map(Box::pin).collect();
    std::future::poll_fn(|cx| {
        running.retain_mut(|future| future.as_mut().poll(cx).is_pending());
        if running.is_empty() {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    })
    .await;
}
