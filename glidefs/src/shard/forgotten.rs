//! Finds the volumes affected by a partial loss of the cache log.
//!
//! The lost part may have held the only record of a volume, and the only copy of its writes. Such a volume's root still
//! names this cache as its owner. Opening the volume would reveal that, but this module checks every root once, so that
//! the log can be considered complete again.

use std::rc::Rc;

use world::World;

use super::BRING_BACK;
use crate::export::Role;
use crate::export::registry::Registry;

/// Checks the roots in the background, retrying until all are checked or the server stops.
pub(super) fn ask<W: World>(registry: &Rc<Registry<W>>) {
    if !registry.context().cache.has_forgotten() {
        return;
    }
    let (registry, world) = (Rc::clone(registry), registry.context().world.clone());
    world.spawn(async move {
        let context = registry.context();
        let (mut left, mut failures) = (None, 0);
        loop {
            let asked = Box::pin(look(&registry, left.take())).await;
            // A shutdown cuts the scan short, so its result would be incomplete.
            if context.closing.get() || context.cache.check().is_err() {
                return;
            }
            let why = match asked {
                Ok(None) => return context.cache.remembered(),
                Ok(Some(unclear)) => {
                    let why = unclear.why.clone();
                    left = Some(unclear.names);
                    why
                }
                Err(why) => why,
            };
            failures += 1;
            if failures == 1 {
                tracing::warn!(why, "part of the cache log is lost, and the affected volumes cannot be identified from the store yet; retrying");
            }
            let mut chance = [0; 4];
            context.world.fill_random(&mut chance);
            let wait = BRING_BACK.wait(failures, u32::from_le_bytes(chance), None);
            context.world.sleep(wait).await;
        }
    });
}

/// Volumes whose roots could not be checked. Any of them may be missing from the log.
struct Unclear {
    names: Vec<String>,
    /// The last error.
    why: String,
}

/// Checks the given volumes, or all of them. An unreadable root does not stop the scan.
async fn look<W: World>(
    registry: &Registry<W>,
    names: Option<Vec<String>>,
) -> Result<Option<Unclear>, String> {
    let context = registry.context();
    let bucket = context.lazy_bucket.bucket().await;
    let bucket = bucket.map_err(|error| error.to_string())?;
    let names = match names {
        Some(names) => names,
        None => {
            let names = Box::pin(bucket.names()).await;
            names.map_err(|error| error.to_string())?
        }
    };
    let mut unclear = Unclear {
        names: Vec::new(),
        why: String::new(),
    };
    for name in names {
        if context.closing.get() {
            break;
        }
        // Lock out a concurrent open, whose root would be ahead of the log and look like a loss.
        let _door = registry.door(&name).await;
        if registry
            .get(&name)
            .is_some_and(|it| it.role() != Role::Closed)
        {
            continue;
        }
        let learned = match Box::pin(bucket.root(&name)).await {
            Ok(Some(root)) => context
                .learn(&root)
                .await
                .map_err(|error| error.to_string()),
            Ok(None) => Ok(()),
            Err(error) => Err(error.to_string()),
        };
        if let Err(why) = learned {
            unclear.names.push(name);
            unclear.why = why;
        }
    }
    Ok((!unclear.names.is_empty()).then_some(unclear))
}
