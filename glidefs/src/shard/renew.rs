//! Rotates a volume's data key on request. The owner publishes the new key, and clients can stay connected.

use blockcache::Id;
use glidefs_volume::{DataKeyView, Renewal, VolumeError};
use world::World;

use super::answer::{Answer, ids_of_request, wait_for};
use super::errors::{conflict, unavailable, volume_failure};
use super::snapshots::{given_up, writable};
use crate::control::{DataKeyDocument, Reason, RenewDataDocument, RequestError};
use crate::export::document::of_export;
use crate::export::registry::Registry;

/// Returns once the published root lists the key. All later data is encrypted with it.
pub(super) async fn run<W: World>(
    registry: &Registry<W>,
    name: &str,
    wanted: RenewDataDocument,
) -> Answer<DataKeyDocument> {
    let request = match &wanted.request_id {
        Some(request) => request_of(name, request)?,
        None => Id(registry.context().world.random_id()),
    };
    let export = writable(registry, name, "rotate its data key while it is open").await?;
    let is_other = |volume: &String| of_export(&export).volume != *volume;
    if wanted.volume.as_ref().is_some_and(is_other) {
        let text = "is not the requested volume: that volume was deleted, or this server uses a different store";
        return Err(conflict(&export, text).because(Reason::PreconditionFailed));
    }
    let volume = export.frames().volume().ok_or_else(given_up)?;
    let failed = |error: VolumeError| volume_failure(&error);
    let key = match volume.new_data_key(request).map_err(failed)? {
        Renewal::Done(there) => return Ok(document(name, there)),
        Renewal::New(key) => key,
    };
    let failures = export.orders.failures();
    if !export.orders.renew(key.clone()) {
        return Err(unavailable(format!(
            "another request is rotating the data key of `{name}`; try again if you need a further rotation"
        )));
    }
    if let Err(error) = wait_for(&export, failures, || !export.orders.renews(&key)).await {
        // Cancel the request. A publish in flight may still include the key, so the outcome is unknown.
        export.orders.renewed(&key);
        return Err(error.reworded(|why| { format!(
            "the new data key may not have been published: {why}; try again with the same `request_id`"
        ) }));
    }
    // This also reports why the key is missing, for example because the key list is now full.
    match volume.new_data_key(request).map_err(failed)? {
        Renewal::Done(there) => {
            tracing::info!(export = name, key = %there.id, "data key rotated on request");
            Ok(document(name, there))
        }
        Renewal::New(_) => Err(given_up()),
    }
}

/// The id from which the key's id is derived, so that a retry finds the same key.
pub(crate) fn request_of(name: &str, request: &str) -> Result<Id, RequestError> {
    let [id, _] = ids_of_request(&["renew-data", name], request)?;
    Ok(id)
}

pub(crate) fn document(name: &str, key: DataKeyView) -> DataKeyDocument {
    DataKeyDocument {
        name: name.to_owned(),
        id: key.id.to_string(),
        from_epoch: key.from_epoch.0,
        keys: key.keys,
        left: key.left,
    }
}
