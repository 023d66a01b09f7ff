//! User-facing errors for a volume that cannot be opened, with cause and fix.

use blockcache::LocalVolume;
use glidefs_nbd::device::ConnectError;
use glidefs_volume::{Members, VolumeError};
use world::World;

use super::decide::{Refusal, Unfit};

/// The error for the member that prevents the open. It names the group, if there is one.
pub(crate) fn unfit_text<W: World>(members: &Members<W>, unfit: Unfit) -> ConnectError {
    let found = members.volumes().get(unfit.number);
    let name = found.map_or_else(|| members.asked().root().name, |it| it.root().name);
    let refusal = refused(&name, unfit.refusal);
    let Some(group) = members.group() else {
        return refusal;
    };
    let text = |why: String| {
        format!(
            "all members of group `{}` must be opened together: {why}",
            group.name
        )
    };
    match refusal {
        ConnectError::Unknown(why) => ConnectError::Unknown(text(why)),
        ConnectError::Refused(why) => ConnectError::Refused(text(why)),
        ConnectError::Unavailable(why) => ConnectError::Unavailable(text(why)),
        ConnectError::Invalid(_) | ConnectError::Elsewhere(_) | ConnectError::ShuttingDown => {
            refusal
        }
    }
}

pub(crate) fn unavailable(name: &str, error: &VolumeError) -> ConnectError {
    ConnectError::Unavailable(format!("`{name}` cannot be opened: {error}"))
}

/// Refuses to create a volume while the log has a damaged one whose name was lost. That could be an unpublished fork
/// with this name, which has no root yet. Its guest would get an empty disk.
pub(crate) fn check_named(name: &str, locals: &[LocalVolume]) -> Result<(), ConnectError> {
    let mut damaged = locals.iter().filter(|it| it.damage.is_some());
    let Some(LocalVolume { id, .. }) = damaged.find(|it| it.name == it.id.to_string()) else {
        return Ok(());
    };
    Err(ConnectError::Refused(format!(
        "cannot create `{name}`: this node's cache has lost the name of volume {id}, which may have had this name; accept that loss with `glidefs export delete {id} --accept-loss` (docs/runbooks/fsync-failed.md)"
    )))
}

/// Refuses a name until its failed live fork is discarded. Whoever asked for the fork must not get another volume of that name.
pub(crate) fn check_no_lost_fork(name: &str, locals: &[LocalVolume]) -> Result<(), ConnectError> {
    let is_lost = locals.iter().any(|it| it.base.is_some());
    match is_lost && !locals.iter().any(|it| it.attached) {
        false => Ok(()),
        true => Err(ConnectError::Refused(format!(
            "the live fork `{name}` could not be published, and this name may belong to another volume; save its writes with `glidefs salvage`, then discard it with `glidefs export delete {name} --accept-loss`, without `--purge` (docs/runbooks/export-fenced.md)"
        ))),
    }
}

/// Converts a refusal into a user-facing error.
pub(crate) fn refused(name: &str, refusal: Refusal) -> ConnectError {
    match refusal {
        Refusal::Unknown => ConnectError::Unknown(format!(
            "no export `{name}`; list exports with `glidefs export list --all`, create it with `glidefs export create {name} SIZE_GB`, or set `auto_create_size_gb` to create exports on connect"
        )),
        Refusal::Vanished => ConnectError::Unavailable(format!(
            "`{name}` is known to this node's cache, but its root is not in the store; restore the object, or drop the local copy with `glidefs export delete {name} --accept-loss`"
        )),
        Refusal::Deleted => ConnectError::Unknown(format!(
            "export `{name}` was deleted; `glidefs export create {name} SIZE_GB` can reuse the name once no fork depends on its data"
        )),
        Refusal::NotInThisVersion => ConnectError::Refused(format!(
            "`{name}` is pending or suspended; this version cannot open it"
        )),
        Refusal::Salvage(bytes) => ConnectError::Refused(format!(
            "`{name}` was published by another node while this one still held {bytes} bytes of unpublished writes; they are kept in this node's cache, and the volume stays closed here. `glidefs salvage list` and `glidefs salvage export` save them to a file; then accept their loss with `glidefs export delete {name} --accept-loss` (the volume in the store is not changed)"
        )),
        Refusal::Damaged(what) => ConnectError::Refused(format!(
            "`{name}` has unpublished writes in this node's cache that cannot be read ({what}); it stays closed here until you accept their loss with `glidefs export delete {name} --accept-loss`"
        )),
        Refusal::RolledBack { cut, seen } => ConnectError::Refused(format!(
            "the root `nbd/{name}/root` in the store is older than one that this node has seen (cut {cut}, seen {seen}); restore the newer root, or accept the older state with `glidefs export delete {name} --accept-loss` (the volume in the store is not changed)"
        )),
        Refusal::Unreadable(why) => ConnectError::Unavailable(format!(
            "`{name}` cannot be opened: its stored data cannot be read ({why}); see docs/runbooks/volume-vanished.md"
        )),
        Refusal::Unavailable(why) => ConnectError::Unavailable(format!(
            "`{name}` cannot be opened: the store is unavailable ({why})"
        )),
    }
}
