//! Verifies volumes that were resumed during a store outage. Reads their roots once the store returns, and trusts the
//! log only if they agree with it (rule 14).

use blockcache::Epoch;
use glidefs_volume::{Alone, Members, Volume};
use world::World;

use super::{Syncer, Task};
use crate::export::Role;
use crate::export::context::lazy_bucket::{Asked, Trouble};
use crate::export::open::adopt;
use crate::export::open::decide::{Ours, Plan, Records, Seen, decide};

/// Total reads that may find the root unreadable before the resumed exports are closed, since their data may be long
/// outdated (promise 7).
const UNREADABLE_ANSWERS_MAX: u32 = 3;

/// The result of comparing the roots with the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Proof {
    /// The roots match the log, and the exports can use the store from now on.
    Ours,
    Fenced,
    /// The stored group's members differ from those that were resumed. All are reopened, and the log keeps their
    /// writes.
    Regrouped,
}

impl<W: World> Syncer<W> {
    pub(super) async fn prove(&self) -> Task {
        let mut failures = 0;
        let mut unreadable = 0;
        loop {
            // Read the roots of the whole group at one point in time.
            let Asked {
                seen,
                volume,
                trouble,
                retry_after,
            } = Box::pin(
                self.context
                    .lazy_bucket
                    .ask_all(self.export().name(), &Alone),
            )
            .await;
            let task = match seen {
                // The password was changed during the outage. Guests keep running from the cache until an operator
                // fixes it.
                Seen::Unreadable(why) if trouble == Trouble::Keys => {
                    failures += 1;
                    self.say_unasked(trouble, &why);
                    self.back_off(failures, retry_after).await
                }
                // Retry first, because a proxy may have responded instead of the store.
                Seen::Unreadable(why) => {
                    unreadable += 1;
                    tracing::error!(export = %self.names(), error = %why, "the volume's stored data cannot be read; restore the object named in the error (docs/runbooks/volume-vanished.md)");
                    if unreadable == UNREADABLE_ANSWERS_MAX {
                        self.end(Role::Vanished);
                        return Task::Ends;
                    }
                    self.tell_failure(&why);
                    self.back_off(unreadable, retry_after).await
                }
                Seen::Unreachable(why) => {
                    failures += 1;
                    self.say_unasked(trouble, &why);
                    self.back_off(failures, retry_after).await
                }
                Seen::Absent => {
                    tracing::error!(export = %self.names(), "the volume is missing from the store and will not be recreated (docs/runbooks/volume-vanished.md)");
                    self.end(Role::Vanished);
                    return Task::Ends;
                }
                Seen::Root(_) => {
                    let members = volume.expect("a root comes with its volume");
                    return self.proved(&members).await;
                }
            };
            if task == Task::Ends {
                return Task::Ends;
            }
        }
    }

    /// Logs the failure once per outage, and reports it to waiters.
    fn say_unasked(&self, trouble: Trouble, why: &str) {
        let (names, causes) = (self.names(), &self.export().causes);
        let now = self.context.world.now();
        match trouble {
            Trouble::Keys if causes.raise("sync fails", now) => {
                tracing::error!(export = %names, error = %why, "cannot unlock the store's keys; the volume is served from the cache, and nothing is published; configure the current password on this node, stop the server with two SIGTERMs, and start it again (docs/runbooks/store-unavailable.md)");
            }
            Trouble::Refused if causes.raise("sync fails", now) => {
                tracing::error!(export = %names, error = %why, "the store is rejecting requests; the volume is served from the cache (docs/runbooks/store-unavailable.md)");
            }
            Trouble::Passing | Trouble::Content if causes.raise("sync", now) => {
                tracing::warn!(export = %names, error = %why, "the store is unavailable; the volume is served from the cache");
            }
            Trouble::Keys | Trouble::Refused | Trouble::Passing | Trouble::Content => {}
        }
        self.tell_failure(why);
    }

    async fn proved(&self, members: &Members<W>) -> Task {
        match self.agree(members) {
            Proof::Ours => {
                self.recovered();
                // Wake the callers that wait for a drain. The roots may be ahead of the log and leave nothing to
                // publish, in which case nothing else would wake them.
                for member in &self.members {
                    member.export.orders.news.notify_waiters();
                }
                Task::GoesOn
            }
            Proof::Fenced => {
                self.end(Role::Fenced);
                self.give_up_epochs().await;
                Task::Ends
            }
            Proof::Regrouped => {
                tracing::warn!(export = %self.names(), "the volume's group membership changed in the store; closing it to reopen it with its group");
                self.end(Role::Closed);
                // Reopen without waiting for a client, so that the writes made during the outage get published.
                for member in &self.members {
                    self.context.lineage.want(member.export.name());
                }
                Task::Ends
            }
        }
    }

    /// Adopts the roots if they match the log. Does not await, so that data marked clean is always readable from the
    /// maps.
    fn agree(&self, members: &Members<W>) -> Proof {
        let (plans, epochs): (Vec<Plan>, Vec<Epoch>) = self.plans(members).unzip();
        let count = members.volumes().len();
        let is_whole = plans.len() == count && self.members.len() == count;
        let records = Records::Keep;
        let is_held = plans.iter().all(|plan| *plan == Plan::Resume { records });
        if is_whole && is_held && members.resume(&self.context.owner, &epochs).is_ok() {
            for volume in members.volumes() {
                self.adopt(volume);
            }
            return Proof::Ours;
        }
        // If only the membership differs, reopen the volumes. If another node has changed them, they are fenced and no
        // restart may resume them.
        let may_go_on =
            |plan: &Plan| *plan == Plan::Resume { records } || *plan == Plan::Take { records };
        let is_alone = self.members.len() == 1 && count == 1;
        match !is_alone && !plans.is_empty() && plans.iter().all(may_go_on) {
            true => Proof::Regrouped,
            false => self.say_fenced(members),
        }
    }

    /// For each resumed member in the stored order: the plan for opening it alone, and its epoch in the log.
    fn plans(&self, members: &Members<W>) -> impl Iterator<Item = (Plan, Epoch)> {
        members.volumes().iter().filter_map(move |volume| {
            let root = volume.root();
            let member = self
                .members
                .iter()
                .find(|it| it.local.id() == root.volume)?;
            let state = member.state();
            let ours = Ours {
                cache: self.context.owner.cache,
                local: Some(&state),
                create_bytes: None,
                over_deleted: false,
            };
            let plan = decide(&Seen::Root(root), ours);
            Some((plan, state.epoch))
        })
    }

    fn adopt(&self, volume: &Volume<W>) {
        let root = volume.root();
        let mut members = self.members.iter();
        let Some(member) = members.find(|it| it.local.id() == root.volume) else {
            return;
        };
        member.export.frames().set_volume(volume.clone());
        adopt(&member.local, &member.state(), &root);
        let size_bytes = root.size_bytes.max(member.export.size_bytes());
        member.export.set_size(size_bytes);
        member.export.set_limits(root.limits);
    }

    fn say_fenced(&self, members: &Members<W>) -> Proof {
        let root = members.asked().root();
        tracing::error!(export = %self.names(), epoch = %self.lead().state().epoch, root_epoch = %root.epoch, dirty_bytes = self.dirty_bytes(), "fenced: another node has changed the volume; unpublished writes are kept in the log (docs/runbooks/export-fenced.md)");
        Proof::Fenced
    }
}
