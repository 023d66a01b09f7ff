//! Recognizes a prefix of the earlier open GlideFS, which keeps other objects under the same `nbd/NAME/`.

use world::{Store, World};

use super::retry;
use crate::VolumeError;
use crate::format::name::VOLUMES;

/// Costs one LIST, and writes nothing.
pub(super) async fn refuse_earlier_format<W: World>(
    world: &W,
    store: &impl Store,
) -> Result<(), VolumeError> {
    for listed in retry::list(world, store, VOLUMES, None, 1).await? {
        let path: Vec<&str> = listed.key.split('/').collect();
        if let [_, name, .., "batches", _] | [_, name, .., "export.json" | "lease.json"] = path[..]
        {
            let name = if crate::VolumeName::parse(name).is_ok() {
                name
            } else {
                "NAME"
            };
            return Err(VolumeError::Invalid(format!(
                "this prefix is in the format of the earlier GlideFS (found `{}`), and was not changed. Give this server an \
                 empty prefix, run both servers, and copy each export: nbdcopy --flush \
                 'nbd+unix:///{name}?socket=OLD_SOCKET' 'nbd+unix:///{name}?socket=NEW_SOCKET'",
                listed.key.escape_debug()
            )));
        }
    }
    Ok(())
}
