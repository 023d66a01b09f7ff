//! Routes control requests to several shards, so that they appear as one server.
//!
//! A request about one export goes to that export's shard. A server-wide request goes to every shard, and `merged`
//! combines the responses. A server with one shard has no switchboard.

mod merged;

use std::pin::pin;

use futures_util::StreamExt;
use futures_util::future::{Either, join_all, select};
use futures_util::stream::FuturesUnordered;
use world::sync::Receiver;

use crate::control::{
    Begin, Control, ControlErrorKind, DeleteQuery, ExportDocument, GcDocument, GroupDocument,
    GroupRequest, OperationDocument, PlacementRequest, Reply, Request, RequestError,
};
use crate::control::{
    Envelope, MemberRequest, OPERATION_ID_SEPARATOR, Reason, RegroupDocument, RegroupedDocument,
    Responder,
};
use crate::export::context::shard_map::ShardMap;

/// Concurrent requests. Any more wait in the queue. This matches a shard's own limit, so that health checks do not
/// queue behind requests that wait for a hung store.
const ANSWERS_MAX: usize = 4 * crate::control::REQUESTS_MAX;

/// The shards of a server.
#[derive(Debug)]
pub struct Switchboard {
    shards: Vec<Control>,
    siblings: ShardMap,
}

type Answer<T> = Result<T, RequestError>;

impl Switchboard {
    /// `shards` must be in shard order. `siblings` may be any shard's view.
    pub fn new(shards: Vec<Control>, siblings: ShardMap) -> Self {
        Self { shards, siblings }
    }

    /// Handles requests concurrently until all senders are dropped.
    pub async fn serve(&self, requests: Receiver<Request>) {
        self.serve_queue(requests).await;
    }

    pub(crate) async fn serve_queue(&self, mut requests: Receiver<impl Into<Envelope>>) {
        let mut running = FuturesUnordered::new();
        loop {
            if running.len() >= ANSWERS_MAX {
                running.next().await;
            }
            let request = {
                let next = pin!(requests.recv());
                if running.is_empty() {
                    next.await
                } else {
                    match select(next, running.next()).await {
                        Either::Left((request, _)) => request,
                        Either::Right(_) => continue,
                    }
                }
            };
            match request {
                Some(request) => running.push(Box::pin(self.answer(request.into()))),
                None => break,
            }
        }
        while running.next().await.is_some() {}
    }

    async fn answer(&self, Envelope { request, responder }: Envelope) {
        match request {
            Request::List(reply) => responder.send(reply, self.exports().await),
            Request::ListStored(after, _, reply) => responder.send(reply, self.stored(after).await),
            Request::DrainAll(reply) => {
                let all = self.all(Request::DrainAll).await;
                responder.send(reply, all.map(merged::exports));
            }
            Request::Server(reply) => {
                responder.send(reply, self.all(Request::Server).await.map(merged::servers));
            }
            Request::Meters(reply) => {
                responder.send(reply, self.all(Request::Meters).await.map(merged::meters));
            }
            Request::Salvage(reply) => {
                let all = self.all(Request::Salvage).await;
                responder.send(reply, all.map(|all| all.into_iter().flatten().collect()));
            }
            Request::SalvageRanges(id, from, reply) => {
                let ask = |reply| Request::SalvageRanges(id.clone(), from, reply);
                responder.send(reply, self.found(ask).await);
            }
            Request::SalvageData(id, at, len, reply) => {
                let ask = |reply| Request::SalvageData(id.clone(), at, len, reply);
                responder.send(reply, self.found(ask).await);
            }
            Request::Gc(wanted @ GcDocument { export: None, .. }, reply) => {
                let all = self.all(|reply| Request::Gc(wanted.clone(), reply)).await;
                responder.send(reply, all.map(merged::operations_as_one));
            }
            Request::Operations(reply) => {
                responder.send(
                    reply,
                    self.all(Request::Operations).await.map(merged::operations),
                );
            }
            Request::Operation(id, reply) => responder.send(reply, self.operation(&id).await),
            Request::Group(request) => self.group(request, responder).await,
            Request::Placement(request) => self.placement(request, responder).await,
            request => self.route(request, responder).await,
        }
    }

    async fn placement(&self, request: PlacementRequest, responder: Responder) {
        match request {
            PlacementRequest::ListCached(reply) => responder.send(reply, self.cached().await),
            PlacementRequest::AllowFormats(formats, reply) => {
                let shards = self.all(|reply| {
                    Request::Placement(PlacementRequest::AllowFormats(formats, reply))
                });
                responder.send(reply, shards.await.map(|it| it[0]));
            }
            PlacementRequest::ListJournals(reply) => {
                let shards =
                    self.all(|reply| Request::Placement(PlacementRequest::ListJournals(reply)));
                responder.send(reply, shards.await.map(|it| it.concat()));
            }
            PlacementRequest::FailedOperations(reply) => {
                let shards =
                    self.all(|reply| Request::Placement(PlacementRequest::FailedOperations(reply)));
                responder.send(
                    reply,
                    shards.await.map(|it| it.into_iter().flatten().collect()),
                );
            }
            PlacementRequest::Member(name, MemberRequest::Regroup(wanted, reply)) => {
                let responder = responder.via(self.siblings.route(&name));
                responder.send(reply, self.regroup(name, wanted).await);
            }
            request => self.route(Request::Placement(request), responder).await,
        }
    }

    /// Passes a request to the shard of its export.
    async fn route(&self, request: Request, responder: Responder) {
        let Some(route) = name_of(&request).map(|name| self.siblings.route(name)) else {
            return self.shards[0].pass(request, responder).await;
        };
        let shard = &self.shards[route.shard];
        shard.pass(request, responder.via(route)).await;
    }

    /// Sends a request to every shard, and returns the responses in order or the first error. During shutdown, shards
    /// that have already stopped are skipped.
    async fn all<T>(&self, ask: impl Fn(Reply<T>) -> Request) -> Answer<Vec<T>> {
        let asked = self.shards.iter().map(|shard| shard.call(&ask));
        let mut said = join_all(asked).await;
        let has_ended = |it: &Answer<T>| {
            it.as_ref()
                .is_err_and(|it| it.reason() == Reason::ShuttingDown)
        };
        if !said.iter().all(has_ended) {
            said.retain(|it| !has_ended(it));
        }
        said.into_iter().collect()
    }

    /// Tries each shard in turn until one does not return `NotFound`.
    async fn found<T>(&self, ask: impl Fn(Reply<T>) -> Request) -> Answer<T> {
        let (last, others) = self.shards.split_last().expect("a server has a shard");
        for shard in others {
            match shard.call(&ask).await {
                Err(error) if error.kind == ControlErrorKind::NotFound => {}
                said => return said,
            }
        }
        last.call(&ask).await
    }

    async fn exports(&self) -> Answer<Vec<ExportDocument>> {
        Ok(merged::exports(self.all(Request::List).await?))
    }

    /// Only the shard that would open a volume counts, because it alone can use the pages in its log.
    async fn cached(&self) -> Answer<Vec<crate::control::CachedDocument>> {
        let shards = self.all(|reply| Request::Placement(PlacementRequest::ListCached(reply)));
        let mut reports = Vec::new();
        for (shard, of_shard) in shards.await?.into_iter().enumerate() {
            let home = |name: &str| self.siblings.home(name.split('@').next().unwrap_or(name));
            reports.extend(of_shard.into_iter().filter(|it| home(&it.name) == shard));
        }
        reports.sort_by_key(|it| std::cmp::Reverse(it.weighted_bytes));
        Ok(reports)
    }

    /// The first shard lists the store, given the exports of all shards.
    async fn stored(&self, after: String) -> Answer<Vec<ExportDocument>> {
        let held = self.exports().await?;
        let ask = |reply| Request::ListStored(after, held, reply);
        self.shards[0].call(ask).await
    }

    /// The id may combine one operation from each shard.
    async fn operation(&self, id: &str) -> Answer<OperationDocument> {
        let mut found = Vec::new();
        let parts: Vec<&str> = id
            .split(OPERATION_ID_SEPARATOR)
            .take(self.shards.len())
            .collect();
        for (number, part) in parts.iter().enumerate() {
            let ask = |reply| Request::Operation((*part).to_owned(), reply);
            // A request id gives the same operation id on every shard, so match the parts by position.
            found.push(match parts.len() == self.shards.len() {
                true => self.shards[number].call(ask).await?,
                false => self.found(ask).await?,
            });
        }
        Ok(merged::operations_as_one(found))
    }

    /// Routes a group request. All members of a group are open on the same shard.
    async fn group(&self, request: GroupRequest, responder: Responder) {
        let home = match &request {
            GroupRequest::List(..) | GroupRequest::Get(..) => None,
            GroupRequest::Form(wanted, _) => {
                let home = wanted.members.first().map(|it| self.siblings.home(it));
                let home = home.unwrap_or(0);
                match self.gathered(&wanted.members, home).await {
                    Ok(()) => Some(home),
                    Err(error) => return refuse(request, responder, error),
                }
            }
            GroupRequest::End(which, ..)
            | GroupRequest::Fork(which, ..)
            | GroupRequest::Snapshots(which, ..)
            | GroupRequest::TakeSnapshot(which, ..)
            | GroupRequest::Restore(which, ..) => {
                let ask = |reply| Request::Group(GroupRequest::Get(which.clone(), reply));
                match self.shards[0].call(ask).await {
                    Ok(group) => self.home_of(&group),
                    // The group may be gone, but any shard can report the outcome of a retried request.
                    Err(error) if error.kind == ControlErrorKind::NotFound => None,
                    // Do not guess: the wrong shard would fork the group without its unpublished writes.
                    Err(error) => return refuse(request, responder, error),
                }
            }
        };
        match request {
            GroupRequest::List(after, reply) => {
                let ask = |reply| Request::Group(GroupRequest::List(after, reply));
                let groups = self.shards[0].call(ask).await;
                responder.send(reply, self.with_members(groups).await);
            }
            GroupRequest::Get(which, reply) => {
                let ask = |reply| Request::Group(GroupRequest::Get(which, reply));
                let group = self.shards[0].call(ask).await.map(|group| vec![group]);
                let group = self.with_members(group).await;
                responder.send(reply, group.map(|mut groups| groups.remove(0)));
            }
            request => {
                let shard = &self.shards[home.unwrap_or(0)];
                shard.pass(Request::Group(request), responder).await;
            }
        }
    }

    /// The other members move to the shard of `name`, which fails for one that has clients.
    async fn regroup(&self, name: String, wanted: RegroupDocument) -> Answer<RegroupedDocument> {
        let home = self.siblings.home(&name);
        self.gathered(&wanted.with, home).await?;
        self.shards[home]
            .call(|reply| MemberRequest::Regroup(wanted, reply).about(name))
            .await
    }

    fn home_of(&self, group: &GroupDocument) -> Option<usize> {
        let first = group.members.first()?;
        Some(self.siblings.home(&first.name))
    }

    /// Replaces each member's description with that from the shard where it is open.
    async fn with_members(&self, groups: Answer<Vec<GroupDocument>>) -> Answer<Vec<GroupDocument>> {
        let (mut groups, exports) = (groups?, self.exports().await?);
        for member in groups.iter_mut().flat_map(|group| &mut group.members) {
            let is_open = |it: &&ExportDocument| it.volume == member.volume && it.role != "closed";
            if let Some(open) = exports.iter().find(is_open) {
                member.clone_from(open);
            }
        }
        Ok(groups)
    }

    /// Makes the other shards release the members of a new group, and assigns them to `home`.
    async fn gathered(&self, members: &[String], home: usize) -> Answer<()> {
        for member in members {
            let there = self.siblings.home(member);
            if there == home {
                continue;
            }
            // A detach keeps the cached data. A volume that another node owns can only be deleted.
            let detach =
                |reply| Request::Placement(PlacementRequest::Detach(member.clone(), reply));
            let delete = |reply| Request::Delete(member.clone(), DeleteQuery::default(), reply);
            let released = match self.shards[there].call(detach).await {
                Err(error) if error.kind == ControlErrorKind::Conflict => {
                    self.shards[there].call(delete).await
                }
                detached => detached,
            };
            match released {
                Err(error) if error.kind != ControlErrorKind::NotFound => return Err(error),
                Ok(_) | Err(_) => self.siblings.settle(member, home),
            }
        }
        Ok(())
    }
}

/// The export that a request is about.
fn name_of(request: &Request) -> Option<&str> {
    match request {
        Request::Get(name, ..)
        | Request::Put(name, ..)
        | Request::Delete(name, ..)
        | Request::Purge(name, ..)
        | Request::AcceptLoss(name, ..)
        | Request::Drain(name, ..)
        | Request::DrainOnly(name, ..)
        | Request::Prepare(name, ..)
        | Request::Warm(name, ..)
        | Request::Promote(name, ..)
        | Request::Snapshots(name, ..)
        | Request::Snapshot(name, ..)
        | Request::TakeSnapshot(name, ..)
        | Request::DeleteSnapshot(name, ..)
        | Request::RenewData(name, ..)
        | Request::PruneSnapshots(name, ..)
        | Request::Restore(name, ..)
        | Request::Forks(name, ..)
        | Request::Fork(name, ..)
        | Request::Begin(
            Begin::Drain(name)
            | Begin::DrainOnly(name)
            | Begin::Delete(name, ..)
            | Begin::Restore(name, ..),
            _,
        ) => Some(name),
        Request::Gc(wanted, _) => wanted.export.as_deref(),
        Request::Placement(request) => request.export(),
        Request::List(..)
        | Request::ListStored(..)
        | Request::Group(..)
        | Request::Salvage(..)
        | Request::SalvageRanges(..)
        | Request::SalvageData(..)
        | Request::Operations(..)
        | Request::Operation(..)
        | Request::DrainAll(..)
        | Request::Server(..)
        | Request::Meters(..) => None,
    }
}

fn refuse(request: GroupRequest, responder: Responder, error: RequestError) {
    match request {
        GroupRequest::List(_, reply) => responder.send(reply, Err(error)),
        GroupRequest::Get(_, reply) | GroupRequest::Fork(.., reply) => {
            responder.send(reply, Err(error));
        }
        GroupRequest::Form(_, reply)
        | GroupRequest::End(.., reply)
        | GroupRequest::Restore(.., reply) => responder.send(reply, Err(error)),
        GroupRequest::Snapshots(_, reply) => responder.send(reply, Err(error)),
        GroupRequest::TakeSnapshot(.., reply) => responder.send(reply, Err(error)),
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use world::sync::oneshot;

    use super::*;

    /// Routes a group request whose lookup fails with `kind`. Returns whether it reached the first shard, and any
    /// immediate error.
    fn routed(kind: ControlErrorKind) -> (bool, Option<ControlErrorKind>) {
        let ((first, mut asked), (second, _idle)) = (Control::new(), Control::new());
        let board = Switchboard::new(vec![first, second], ShardMap::new(2).remove(0));
        let (reply, mut answer) = oneshot::channel();
        let request = Request::Group(GroupRequest::Snapshots("db".to_owned(), reply));
        let mut routing = pin!(board.answer(request.into()));
        assert!(routing.as_mut().now_or_never().is_none());
        let Ok(Request::Group(GroupRequest::Get(_, reply))) = asked.try_recv() else {
            panic!("the group is looked for first");
        };
        reply
            .send(Err(RequestError::new(kind, "no").into()))
            .unwrap();
        assert!(routing.now_or_never().is_some());
        let error = answer.try_recv().ok().and_then(Result::err);
        (asked.try_recv().is_ok(), error.map(|it| it.kind))
    }

    #[test]
    fn a_request_follows_an_export_that_another_shard_opened_meanwhile() {
        let ((first, mut at_first), (second, mut at_second)) =
            (Control::with_reasons(), Control::with_reasons());
        let siblings = ShardMap::new(2);
        let board = Switchboard::new(vec![first, second], siblings[0].clone());
        let (api, requests) = Control::with_reasons();
        let mut serving = pin!(board.serve_queue(requests));
        let mut call = pin!(api.call(|reply| Request::Snapshots("db".to_owned(), reply)));
        let mut refuse_at = |shard: &mut Receiver<Envelope>, text| {
            assert!(call.as_mut().now_or_never().is_none());
            assert!(serving.as_mut().now_or_never().is_none());
            let Envelope { request, responder } = shard.try_recv().expect("routed here");
            let Request::Snapshots(_, reply) = request else {
                panic!("the request is unchanged");
            };
            siblings[1].keep("db");
            let error = RequestError::new(ControlErrorKind::Conflict, text);
            responder.send(reply, Err(error));
        };
        refuse_at(&mut at_first, "from the wrong shard");
        refuse_at(&mut at_second, "from the right shard");
        let answer = call.now_or_never().expect("not repeated again");
        assert_eq!(answer.unwrap_err().message, "from the right shard");
    }

    #[test]
    fn a_request_of_a_group_goes_to_no_shard_while_nobody_knows_which_has_it() {
        use ControlErrorKind::{NotFound, Unavailable};
        assert_eq!(routed(Unavailable), (false, Some(Unavailable)));
        assert_eq!(routed(NotFound), (true, None));
    }
}
