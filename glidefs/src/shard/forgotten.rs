//! After a start that found a part of the cache log gone: volumes may have been known there alone, with writes that are nowhere else.
//! Their roots say that they are this cache's. Whoever opens one finds out; this asks for all of them, once, so that the log
//! can go on as one that knows what it has.

use std::rc::Rc;

use world::World;

use super::BRING_BACK;
use crate::export::Role;
use crate::export::registry::Registry;

/// Until the store has answered for all volumes, or the server ends.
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
            // Those behind the end of the server were not asked for.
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

/// Volumes that could not be asked for: each may be one that is missing here.
struct Unclear {
    names: Vec<String>,
    /// Of the last.
    why: String,
}

/// Asks for these, or all that there are. One that cannot be read keeps nobody from asking for the others.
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
        // Who opens it meanwhile has noted less than the root says.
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
