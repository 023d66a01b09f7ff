//! The requests that an open overlaps with loading the map.

use std::cell::RefCell;
use std::sync::Arc;

use blockcache::Id;
use glidefs_volume::{Beside, ObjectRef, RootView, Taker, VolumeState};
use world::World;

use super::decide::{Plan, Seen};
use super::options::{OpenOptions, Purpose};
use crate::export::context::ShardContext;
use crate::export::prefetch::boot;
use crate::export::read::in_flight::Lead;

/// Decides which requests an open starts as soon as it has the root. A guest is waiting, so each round trip counts.
pub(super) struct Waking<'a, W: World> {
    context: &'a ShardContext<W>,
    options: OpenOptions,
    goes_on: bool,
    /// The boot objects that this open has begun to download.
    claims: RefCell<Vec<Arc<Lead>>>,
}

impl<'a, W: World> Waking<'a, W> {
    pub(super) fn new(context: &'a ShardContext<W>, name: &str, options: OpenOptions) -> Self {
        Self {
            context,
            options,
            // A guest that outlives a server restart is not booting, so it needs no boot object.
            goes_on: context
                .local_volume(name, None)
                .is_some_and(|it| it.attached),
            claims: RefCell::default(),
        }
    }
}

impl<W: World> Beside for Waking<'_, W> {
    fn wants_boot(&self, boot: &ObjectRef) -> bool {
        let claim = || boot::claim(self.context, boot).map(|it| self.claims.borrow_mut().push(it));
        !self.goes_on && boot::is_wanted(&self.context.cache, boot) && claim().is_ok()
    }

    /// Takes ownership early only if the log has no volume of this name, whose state would need checking first.
    fn taker(&self, root: &RootView) -> Option<Taker> {
        let (context, options) = (self.context, self.options);
        let is_free = root.state == VolumeState::Detached && root.owner.is_none();
        let is_known = !context.local_volumes(&root.name, Some(root)).is_empty();
        // This path takes ownership without first logging an intent, so the log must be intact and have room.
        let may_not =
            context.cache.check_room_for_volume().is_err() || context.cache.has_forgotten();
        if !is_free || is_known || may_not || options.purpose == Purpose::Prepare {
            return None;
        }
        options.floor.check(&root.name, root.epoch, root.cut).ok()?;
        let options = options.placed_on(root).ok()?;
        let plan = context.plan(&root.name, options, &Seen::Root(root.clone()));
        matches!(plan, Plan::Take { .. }).then(|| Taker {
            owner: context.owner.clone(),
            nonce: Id(context.world.random_id()),
            generation: options.generation,
        })
    }
}
