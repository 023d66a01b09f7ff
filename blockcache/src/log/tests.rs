//! Tests where appends are placed, and that granted space is available.

use super::*;
use crate::PageRange;
use crate::format::record::{Crcs, Record, Stamp};
use crate::index::{Base, Found};
use crate::{ForkBase, PendingFork};

const VOLUME: Id = Id([7; 16]);

/// A log with `chunks` ready chunks and one volume.
fn log(chunks: ChunkNo) -> Log {
    let mut log = Log::new(256, Run::default(), 1);
    for no in 0..chunks {
        log.chunks.push(Chunk::free());
        log.prepare(no, ChunkKind::Writes, Id([1; 16]));
        log.prepared(no);
    }
    let state = VolumeState::sample(VOLUME);
    log.volumes.insert(VOLUME, Volume::new(state));
    log
}

fn hand_out(log: &mut Log) {
    while let Some(staged) = log.take_staged() {
        log.written(staged.chunk, staged.end_page, staged.buf);
    }
}

/// A committer that is faster than the writers leaves nothing being built; the chunk is still open.
#[test]
fn appends_go_on_in_the_open_chunk_after_all_was_handed_out() {
    let mut log = log(2);
    for _ in 0..50 {
        assert!(
            log.has_room(1, Spare::None),
            "50 batches of 2 pages fit one chunk"
        );
        log.append_write(VOLUME, 0, &vec![1; PAGE].into(), Instant::default());
        hand_out(&mut log);
    }
    assert_eq!((log.ready.len(), log.sealing.len()), (1, 0));
}

#[test]
fn a_staging_buffer_is_used_again_until_spares_are_dropped() {
    let mut log = log(2);
    // The byte after a short batch shows whether its buffer held a longer one before.
    let is_used = |log: &mut Log, pages: usize| {
        log.append_write(VOLUME, 0, &vec![1; pages * PAGE].into(), Instant::default());
        let mut staged = log.take_staged().expect("a batch");
        let len = staged.buf.len();
        staged.buf.set_len(len + 1);
        let is_used = staged.buf[len] == 1;
        staged.buf.set_len(len);
        log.written(staged.chunk, staged.end_page, staged.buf);
        is_used
    };
    assert!(!is_used(&mut log, 2));
    assert!(is_used(&mut log, 1));
    log.drop_spares();
    assert!(!is_used(&mut log, 1));
}

/// An append that `has_room` allowed never runs out of chunks, whichever buffers are written in between.
#[test]
fn room_that_was_granted_is_there() {
    let mut log = log(6);
    for round in 0_u64.. {
        let pages = 1 + round * 37 % 97;
        if !log.has_room(pages, Spare::None) {
            break;
        }
        let bytes = usize::try_from(pages).expect("small") * PAGE;
        let at = 512 * (round % 8);
        log.append_write(VOLUME, at, &vec![1; bytes].into(), Instant::default());
        if round % 3 != 0 {
            hand_out(&mut log);
        }
    }
    assert!(
        log.ready.len() <= 1,
        "room was refused before it was used up"
    );
}

/// The reclaimer frees space for all writers, and must not run out of space itself.
#[test]
fn a_chunk_that_the_reclaimer_has_opened_is_not_filled_by_writers() {
    let mut log = log(3);
    assert!(log.has_room(1, Spare::States));
    log.append_write(VOLUME, 0, &vec![1; PAGE].into(), Instant::default());
    assert!(log.has_room(1, Spare::States), "it is theirs");
    // The reclaimer's records open the next chunk.
    log.roll();
    assert!(log.has_room(1, Spare::None));
    assert!(log.has_room(0, Spare::Reclaim));
    assert!(!log.has_room(1, Spare::States));
    log.roll();
    assert!(log.has_room(1, Spare::None));
    assert!(!log.has_room(0, Spare::Reclaim));
}

/// Once published, a relocated record must leave the index. In its new chunk it could outlive newer writes of its
/// pages, and dropping only its overlay would expose an older page.
#[test]
fn a_moved_record_is_forgotten_once_it_is_published() {
    let mut log = log(4);
    let one = PageRange::new(0, 1);
    log.append_write(VOLUME, 0, &vec![1; PAGE].into(), Instant::default());
    publish(&mut log, 1);
    log.append_write(VOLUME, 512, &vec![2; 512].into(), Instant::default());
    log.append_write(
        VOLUME,
        PAGE as u64,
        &vec![3; PAGE].into(),
        Instant::default(),
    );
    move_all(&mut log);
    let found = log.volumes[&VOLUME].index.lookup(one, Seq(1)).remove(0).1;
    assert!(matches!(found, Found::Overlaid { .. }), "{found:?}");
    log.append_write(VOLUME, 1024, &vec![4; 512].into(), Instant::default());
    publish(&mut log, 3);
    let index = &log.volumes[&VOLUME].index;
    let found = index.lookup(one, Seq(3)).remove(0).1;
    let Found::Overlaid { base, overlays } = found else {
        panic!("{found:?}");
    };
    assert_eq!((base, overlays.len()), (Base::Absent, 1), "{overlays:?}");
    let second = index.lookup(PageRange::new(1, 2), Seq(3)).remove(0).1;
    assert_eq!(second, Found::Absent);
}

/// A thousand idle volumes must not each keep their peak capacity.
#[test]
fn a_volume_that_is_clean_again_keeps_no_room_for_what_was_dirty() {
    let mut log = log(20);
    for round in 0..2 {
        let before = log.volumes[&VOLUME].last.0;
        for page in 0..80 {
            log.append_write(
                VOLUME,
                page * 4096,
                &vec![1; PAGE].into(),
                Instant::default(),
            );
            hand_out(&mut log);
        }
        assert!(log.volumes[&VOLUME].dirty.capacity() >= 80);
        // Ten records are still unpublished, and the capacity shrinks to little more than that.
        publish(&mut log, before + 70);
        let dirty = &log.volumes[&VOLUME].dirty;
        assert_eq!(dirty.len(), 10);
        assert!(
            (10..=20).contains(&dirty.capacity()),
            "{}",
            dirty.capacity()
        );
        publish(&mut log, before + 80);
        let dirty = &log.volumes[&VOLUME].dirty;
        assert!(dirty.capacity() <= 2 * DIRTY_KEPT_MIN, "round {round}");
    }
}

/// A fork that includes lost writes is dropped, and a fork of surviving writes continues. A volume that is itself an
/// unpublished fork stays attached, because none of its publishes can be in flight.
#[test]
fn a_loss_that_is_accepted_ends_the_forks_that_are_made_of_it() {
    let mut log = log(4);
    for n in 0..3 {
        log.append_write(
            VOLUME,
            n * PAGE as u64,
            &vec![1; PAGE].into(),
            Instant::default(),
        );
    }
    let volume = log.volumes.get_mut(&VOLUME).expect("known");
    volume.dirty.remove(1);
    volume.damage = Some("write 2 is missing".into());
    volume.state.forks = vec![fork(1, 1), fork(2, 3)];
    volume.state.base = Some(ForkBase {
        parent: Id([9; 16]),
        name: "image".into(),
        cut: Seq(0),
    });
    log.accept_loss(VOLUME);
    let volume = &log.volumes[&VOLUME];
    assert_eq!(volume.state.forks, vec![fork(1, 1)]);
    assert_eq!((volume.last, volume.damage.clone()), (Seq(1), None));
    assert!(volume.state.attached);
}

fn fork(child: u8, cut: u64) -> PendingFork {
    PendingFork {
        child: Id([child; 16]),
        cut: Seq(cut),
        is_carried: false,
    }
}

fn publish(log: &mut Log, to: u64) {
    hand_out(log);
    let volume = log
        .volumes
        .get_mut(&VOLUME)
        .expect("the volume of the test");
    volume.state.published = Seq(to);
    assert!(!log.sweep_published(VOLUME, 100));
}

fn move_all(log: &mut Log) {
    hand_out(log);
    let unpublished: Vec<Dirty> = log.volumes[&VOLUME].dirty.iter().cloned().collect();
    for record in unpublished {
        let stamp = Stamp {
            volume: VOLUME,
            epoch: crate::Epoch(1),
            seq: record.seq,
        };
        let (again, pages) = match record.what() {
            Written::Pages { pages, .. } => {
                let (start, crcs) = (pages.start, Crcs::from([0]));
                (Record::Write { stamp, start, crcs }, 1)
            }
            Written::Sectors { page, overlay } => {
                let (mask, crc) = (overlay.mask, 0);
                let record = Record::Partial {
                    stamp,
                    page,
                    mask,
                    crc,
                };
                (record, 1)
            }
            Written::Zeros { pages } => (Record::Zero { stamp, pages }, 0),
        };
        log.append_moved(&record, again, &vec![0; pages * PAGE]);
    }
    hand_out(log);
}

/// The states of many short-lived volumes must not prevent opening another.
#[test]
fn volumes_that_nobody_uses_make_room_for_others() {
    let mut log = log(1);
    let sample = |id: u8| VolumeState {
        id: Id([id; 16]),
        attached: false,
        published: Seq(0),
        last: Seq(0),
        intents: Vec::new(),
        forks: Vec::new(),
        base: None,
        ..VolumeState::sample(VOLUME)
    };
    log.volumes.clear();
    for id in 0..32 {
        let mut volume = Volume::new(sample(id));
        volume.state_lsn = u64::from(40 - id);
        volume.state.attached = id == 31;
        if id == 30 {
            volume.damage = Some("lost".to_owned());
        }
        log.volumes.insert(Id([id; 16]), volume);
    }
    log.room_for_volume(33).expect("there is");
    assert_eq!(log.volumes.len(), 32);
    log.room_for_volume(32).expect("most are idle");
    let left: Vec<u8> = log.volumes.keys().map(|id| id.0[0]).collect();
    assert!(left.contains(&31) && left.contains(&30) && left.contains(&0));
    assert!(!left.contains(&29) && !left.contains(&28), "{left:?}");
    assert_eq!(left.len(), 30);
    log.volumes.retain(|id, _| id.0[0] >= 30);
    log.room_for_volume(2).expect_err("both are needed");
}
