//! Recovers the previous owner's flushed writes: fence, read, publish. This runs after the root is taken and before the log
//! attaches the volume, so after a crash at any point the next open repeats it.

use futures_util::future::{join, try_join_all};
use glidefs_nbd::device::ConnectError;
use glidefs_volume::journal::{
    Codec, DurabilitySetting, Entry, Session, StoreJournal, StoreSession, replay,
};
use glidefs_volume::{Members, Volume};
use world::World;
use world::race::{First, race};

use super::{nonce, object_names, pool_id, store, store_journal};
use crate::control::DurabilityLevel;
use crate::export::context::ShardContext;
use crate::export::open::decide::{Records, is_forgotten};
use crate::export::open::options::IfJournalLost;

const LOG_CHECK_TIME_MAX: std::time::Duration = std::time::Duration::from_secs(2);

pub(super) fn session<W: World>(volumes: &[Volume<W>]) -> Option<Session> {
    volumes
        .iter()
        .find_map(|volume| volume.durability()?.session())
}

pub(in crate::export) fn store_session<W: World>(volumes: &[Volume<W>]) -> Option<StoreSession> {
    volumes
        .iter()
        .find_map(|volume| match volume.durability_setting()? {
            DurabilitySetting::StoreJournal(session) => Some(session),
            _ => None,
        })
}

fn lead<W: World>(members: &Members<W>) -> &Volume<W> {
    let lead = members.volumes().iter().min_by_key(|it| it.root().volume);
    lead.expect("a group has members")
}

/// Fails unless this node can reach the session's objects.
async fn find_objects<W: World>(
    context: &ShardContext<W>,
    members: &Members<W>,
    session: StoreSession,
) -> Result<StoreJournal<W>, String> {
    let objects = store_journal(context, lead(members), session)?;
    Box::pin(objects.check())
        .await
        .map_err(|error| error.to_string())?;
    Ok(objects)
}

async fn read_objects<W: World>(
    objects: &StoreJournal<W>,
    codec: &Codec,
    fences: bool,
) -> Result<Vec<Entry>, String> {
    let mut entries = Vec::new();
    let batches = Box::pin(objects.read(fences)).await;
    for (index, batch) in batches
        .map_err(|error| error.to_string())?
        .iter()
        .enumerate()
    {
        let decoded = codec.decode(batch).ok().filter(|it| !it.is_empty());
        entries.extend(
            decoded.ok_or_else(|| format!("object `{}` is damaged", objects.key_of_read(index)))?,
        );
    }
    Ok(entries)
}

/// Whether this node's own journal has writes that its log lacks, as after a restore of the cache directory. False if the journal's
/// bucket does not tell in time, because a restart must not depend on it.
pub(in crate::export) async fn is_log_behind<W: World>(
    context: &ShardContext<W>,
    members: &Members<W>,
) -> bool {
    let mut roots = Vec::from_iter(members.volumes().iter().map(Volume::root));
    roots.sort_by_key(|it| it.volume);
    let lasts = Vec::from_iter(roots.iter().map(|it| {
        Some(
            context
                .cache
                .volume(it.volume)?
                .state()
                .filter(|it| !is_forgotten(it))?
                .last,
        )
    }));
    let is_ours = roots[0]
        .owner
        .as_ref()
        .is_some_and(|it| it.cache == context.owner.cache);
    let is_known = lasts.iter().any(Option::is_some);
    let check = async {
        let session = store_session(members.volumes()).filter(|_| is_ours && is_known)?;
        let objects = store_journal(context, lead(members), session).ok()?;
        let batch = objects.last_batch().await.ok()??;
        let entry = lead(members)
            .store_journal_codec(session)
            .decode(&batch)
            .ok()?
            .pop()?;
        let member = usize::from(entry.member);
        Some(entry.seq > roots.get(member)?.cut && Some(entry.seq) > lasts[member])
    };
    let checked = race(Box::pin(check), context.world.sleep(LOG_CHECK_TIME_MAX)).await;
    matches!(checked, First::Left(Some(true)))
}

/// Refuses a volume whose journal this node cannot use, before its owner is fenced for nothing. Returns the argument for
/// [`recover`], or `None` if the journal is lost and the takeover may continue without it.
pub(in crate::export) async fn check_access<W: World>(
    context: &ShardContext<W>,
    members: &Members<W>,
    if_lost: IfJournalLost,
) -> Result<Option<IfJournalLost>, ConnectError> {
    if let Some(session) = store_session(members.volumes()).filter(|_| !context.is_ahead(members))
        && let Err(why) = find_objects(context, members, session).await
    {
        return accept(unavailable(members, why), if_lost).map(|()| None);
    }
    if context.journal.mode_of(members.volumes()) != DurabilityLevel::Ceph {
        return Ok(Some(if_lost));
    }
    let name = members.asked().root().name;
    let checked = match (store(context), session(members.volumes())) {
        (Err(why), _) => Err(ConnectError::Refused(format!(
            "`{name}` has `ceph` durability, but {why}"
        ))),
        (Ok(_), Some(session)) if !context.is_ahead(members) => {
            check_objects(context, members, session).await
        }
        (Ok(_), _) => Ok(()),
    };
    match checked {
        Ok(()) => Ok(Some(if_lost)),
        Err(error) => accept(error, if_lost).map(|()| None),
    }
}

/// Whether the store's roots name another session than `members` do. An owner deletes a session once its root has moved on.
pub(in crate::export) async fn has_session_changed<W: World>(
    context: &ShardContext<W>,
    members: &Members<W>,
) -> bool {
    let sessions = |all: &[Volume<W>]| (session(all), store_session(all).map(|session| session.id));
    let (before, name) = (sessions(members.volumes()), members.asked().root().name);
    let now = async {
        context
            .lazy_bucket
            .bucket()
            .await?
            .open_roots(&name, None)
            .await
    };
    Box::pin(now)
        .await
        .is_ok_and(|now| sessions(now.volumes()) != before)
}

/// Returns whether the root names a journal, for its owner. Fails if that journal could not be replayed.
pub(crate) async fn check_journal<W: World>(
    context: &ShardContext<W>,
    members: &Members<W>,
) -> Result<bool, ConnectError> {
    let lead = lead(members);
    if let Some(session) = store_session(members.volumes()) {
        let _permit = context.replaying.acquire().await;
        let read = async {
            let objects = find_objects(context, members, session).await?;
            read_objects(&objects, &lead.store_journal_codec(session), false).await
        };
        return read
            .await
            .map(|_| true)
            .map_err(|why| unavailable(members, why));
    }
    let Some(session) = session(members.volumes()) else {
        return Ok(false);
    };
    check_objects(context, members, session).await?;
    let _permit = context.replaying.acquire().await;
    let entries = read(context, lead, session).await;
    entries
        .map(|_| true)
        .map_err(|why| unavailable(members, why))
}

async fn check_objects<W: World>(
    context: &ShardContext<W>,
    members: &Members<W>,
    session: Session,
) -> Result<(), ConnectError> {
    let failed = |why: String| unavailable(members, why);
    if pool_id(context).await.map_err(failed)? != session.pool {
        return Err(ConnectError::Refused(format!(
            "the journal of `{}` is in another Ceph cluster or pool; use the previous owner's [ceph] settings (docs/runbooks/ceph.md)",
            members.asked().root().name
        )));
    }
    // A session has all of its objects. The takeover's claim would create a lost one, which would replay as empty.
    let (_permit, journal) = (
        context.replaying.acquire().await,
        store(context).map_err(failed)?,
    );
    let lead = members.volumes().iter().map(|it| it.root().volume).min();
    for object in lead.into_iter().flat_map(object_names) {
        journal
            .read(&object)
            .await
            .map_err(|why| unavailable(members, why))?;
    }
    Ok(())
}

fn accept(error: ConnectError, if_lost: IfJournalLost) -> Result<(), ConnectError> {
    if if_lost == IfJournalLost::Refuse {
        return Err(error);
    }
    tracing::warn!(%error, "continuing without the journal, at the operator's request");
    Ok(())
}

/// Publishes what the journal has beyond the cut. The caller has taken the volumes.
pub(in crate::export) async fn recover<W: World>(
    context: &ShardContext<W>,
    members: &Members<W>,
    if_lost: IfJournalLost,
) -> Result<(), ConnectError> {
    // A log with valid unpublished records belongs to the last writer, and has everything that it flushed.
    let sessions = (session(members.volumes()), store_session(members.volumes()));
    if sessions == (None, None) || context.is_ahead(members) {
        return Ok(());
    }
    let _permit = context.replaying.acquire().await;
    let mut sorted = members.volumes().to_vec();
    sorted.sort_by_key(|volume| volume.root().volume);
    let read = match sessions {
        (_, Some(session)) => Box::pin(fence_and_read_objects(context, &sorted[0], session)).await,
        (session, None) => {
            Box::pin(fence_and_read(
                context,
                &sorted[0],
                session.expect("there is one"),
            ))
            .await
        }
    };
    let mut entries = match read {
        Ok(entries) => entries,
        Err(why) => return accept(unavailable(members, why), if_lost),
    };
    let roots: Vec<_> = sorted.iter().map(Volume::root).collect();
    entries.retain(|entry| {
        roots
            .get(usize::from(entry.member))
            .is_some_and(|root| entry.seq > root.cut)
    });
    if entries.is_empty() {
        return Ok(());
    }
    let (writes, nonce) = (entries.len(), nonce(&context.world, DurabilityLevel::Ceph));
    let mut changes = Vec::new();
    for volume in members.volumes() {
        let root = volume.root();
        let own = entries
            .extract_if(.., |entry| {
                roots[usize::from(entry.member)].volume == root.volume
            })
            .collect();
        changes.push(
            Box::pin(replay(volume, own, nonce))
                .await
                .map_err(|error| unavailable(members, error))?,
        );
        volume.stage_durability_setting(
            volume
                .durability_setting()
                .map(DurabilitySetting::without_session),
        );
        // The replay makes any cached pages stale.
        context.intend_take(&root, Records::Drop, nonce).await?;
    }
    context
        .world
        .sleep(context.config.sync.publish_interval_min)
        .await;
    members.install(
        Box::pin(members.publish(&changes))
            .await
            .map_err(|error| unavailable(members, error))?,
    );
    tracing::info!(
        export = members.asked().root().name,
        writes,
        "replayed the journal"
    );
    delete_replayed(context, &sorted[0], sessions.1);
    Ok(())
}

/// After a failure, the next session deletes the objects.
fn delete_replayed<W: World>(
    context: &ShardContext<W>,
    lead: &Volume<W>,
    session: Option<StoreSession>,
) {
    if let Some(Ok(objects)) = session.map(|it| store_journal(context, lead, it)) {
        context
            .world
            .spawn(async move { drop(Box::pin(objects.collect(false)).await) });
    }
}

async fn fence_and_read_objects<W: World>(
    context: &ShardContext<W>,
    lead: &Volume<W>,
    session: StoreSession,
) -> Result<Vec<Entry>, String> {
    #[cfg(feature = "planted")]
    let fences = !context.journal.skips_fence;
    #[cfg(not(feature = "planted"))]
    let fences = true;
    let objects = store_journal(context, lead, session)?;
    // The owner may have started this session after the check of the takeover.
    let (checked, entries) = join(
        objects.check(),
        read_objects(&objects, &lead.store_journal_codec(session), fences),
    )
    .await;
    checked.map_err(|error| error.to_string()).and(entries)
}

async fn fence_and_read<W: World>(
    context: &ShardContext<W>,
    lead: &Volume<W>,
    session: Session,
) -> Result<Vec<Entry>, String> {
    let (store, root, writer) = (store(context)?, lead.root(), context.world.random_id());
    let names = object_names(root.volume);
    let fenced = names.iter();
    #[cfg(feature = "planted")]
    let fenced = fenced.filter(|_| !context.journal.skips_fence);
    try_join_all(fenced.map(|name| store.claim(name, root.epoch.0, writer)))
        .await
        .map_err(|error| error.to_string())?;
    read(context, lead, session).await
}

async fn read<W: World>(
    context: &ShardContext<W>,
    lead: &Volume<W>,
    session: Session,
) -> Result<Vec<Entry>, String> {
    let (store, codec, mut entries) = (store(context)?, lead.journal_codec(session), Vec::new());
    for name in &object_names(lead.root().volume) {
        let object = store.read(name).await.map_err(|error| error.to_string())?;
        entries.extend(
            codec
                .decode(&object)
                .map_err(|what| format!("object `{name}` is damaged: {what}"))?,
        );
    }
    Ok(entries)
}

fn unavailable<W: World>(members: &Members<W>, why: impl std::fmt::Display) -> ConnectError {
    let name = members.asked().root().name;
    ConnectError::Unavailable(format!(
        "`{name}` cannot be opened until its journal is replayed: {why}; if the journal is lost for good, add --without-journal (docs/runbooks/journal.md)"
    ))
}
