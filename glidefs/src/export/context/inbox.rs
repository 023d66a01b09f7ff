//! The requests that shards send each other about their logs.

use std::rc::Rc;

use world::World;
use world::sync::channel;

use super::ShardContext;
use crate::export::open::other_shards::{self, CheckRequest};
use crate::export::read::parent_log::{self, FramesRequest};

/// Requests queued for one shard. When it has more, frames come from the store and checks wait.
const REQUESTS_MAX: usize = 256;

#[derive(Debug)]
pub(crate) enum LogRequest {
    Frames(FramesRequest),
    Check(Box<CheckRequest>),
}

/// Starts answering the other shards.
pub(crate) fn serve<W: World>(context: &Rc<ShardContext<W>>) {
    let ((requests, mut queue), logs) = (channel(REQUESTS_MAX), &context.siblings.shared().logs);
    if logs.len() == 1 || logs[context.siblings.own()].set(requests).is_err() {
        return;
    }
    let shard = Rc::downgrade(context);
    context.world.spawn(async move {
        while let Some(request) = queue.recv().await
            && let Some(context) = shard.upgrade()
        {
            match request {
                LogRequest::Frames(request) => parent_log::start_answer(&context, request),
                LogRequest::Check(request) => other_shards::start_answer(context, *request),
            }
        }
    });
}
