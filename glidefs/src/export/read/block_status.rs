//! Which parts of an export hold data: the log's knowledge first, the published map below it.

use blockcache::{Known, PageRange};
use glidefs_nbd::device::{IoError, Run, RunKind};
use glidefs_volume::Source;
use world::World;

use crate::export::Export;

/// A status request looks at the log and the map in windows: a client may want one run, and a window has one for each page at worst. Where
/// there is little to see they grow...
const WINDOW_BYTES_MIN: u64 = 16 << 20;
const WINDOW_BYTES_MAX: u64 = 128 << 20;
const FEW_RUNS: usize = 64;
/// ...and it looks at no more than so much; the rest of the range is the client's next question.
const STATUS_BYTES_MAX: u64 = 64 << 30;
/// Runs, and look-ups of the map, until others have their turn.
const RUNS_IN_A_ROW: usize = 1024;
const LOOKUPS_IN_A_ROW: u32 = 32;

impl<W: World> Export<W> {
    pub(crate) async fn status(
        &self,
        at: u64,
        len: u64,
        runs_max: usize,
    ) -> Result<Vec<Run>, IoError> {
        self.check_range(at, len);
        self.may_read()?;
        let mut runs = Runs {
            runs: Vec::new(),
            at,
            end: at + len,
            runs_max: runs_max.max(1),
            seen: 0,
        };
        let mut lookups = 0_u32;
        let mut window_bytes = WINDOW_BYTES_MIN;
        while runs.at < runs.end && runs.at - at < STATUS_BYTES_MAX {
            let left = runs.end - runs.at;
            let known = self.known(PageRange::touched_by(runs.at, left.min(window_bytes)));
            let before = runs.seen;
            for (run, known) in known {
                let room = match known {
                    Known::Data => runs.add(run, RunKind::Data),
                    Known::Zero => runs.add(run, RunKind::Hole),
                    Known::Absent => {
                        lookups += 1;
                        if lookups.is_multiple_of(LOOKUPS_IN_A_ROW) {
                            self.world().yield_now().await;
                        }
                        self.status_of_store(run, &mut runs).await
                    }
                };
                if room == Room::None {
                    return Ok(runs.runs);
                }
            }
            window_bytes = match runs.seen - before > FEW_RUNS {
                true => WINDOW_BYTES_MIN,
                false => WINDOW_BYTES_MAX.min(2 * window_bytes),
            };
            if runs.seen > RUNS_IN_A_ROW {
                runs.seen = 0;
                self.world().yield_now().await;
            }
        }
        Ok(runs.runs)
    }

    async fn status_of_store(&self, pages: PageRange, runs: &mut Runs) -> Room {
        let found = match self.frames.volume() {
            Some(volume) => volume.lookup(pages).await.ok(),
            None => None,
        };
        // "Data" is always a true answer: it promises nothing.
        let Some(found) = found else {
            return runs.add(pages, RunKind::Data);
        };
        for (run, source) in found {
            let kind = match source {
                Source::Zero => RunKind::Hole,
                Source::Frame { .. } => RunKind::Data,
            };
            if runs.add(run, kind) == Room::None {
                return Room::None;
            }
        }
        Room::Left
    }
}

/// Runs of a status answer being put together.
#[derive(Debug)]
struct Runs {
    runs: Vec<Run>,
    /// Covered so far.
    at: u64,
    end: u64,
    runs_max: usize,
    /// Runs of the log and extents of the map since others had their turn, also those that joined the one before.
    seen: usize,
}

/// Whether an answer may go on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Room {
    Left,
    None,
}

impl Runs {
    /// Adds the part of `pages` that lies between what is covered and the end.
    fn add(&mut self, pages: PageRange, kind: RunKind) -> Room {
        self.seen += 1;
        let end = pages.end.byte().min(self.end);
        let Some(len) = end.checked_sub(self.at).filter(|len| *len > 0) else {
            return Room::Left;
        };
        let full = self.runs.len() == self.runs_max;
        match self.runs.last_mut() {
            Some(last) if last.kind == kind => last.len += len,
            _ if full => return Room::None,
            _ => self.runs.push(Run { len, kind }),
        }
        self.at = end;
        Room::Left
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn runs(at: u64, len: u64, runs_max: usize) -> Runs {
        Runs {
            runs: Vec::new(),
            at,
            end: at + len,
            runs_max,
            seen: 0,
        }
    }

    #[test]
    fn a_status_is_trimmed_to_the_sectors_asked_for() {
        let mut runs = runs(512, 8192, 8);
        assert_eq!(runs.add(PageRange::new(0, 1), RunKind::Data), Room::Left);
        assert_eq!(runs.add(PageRange::new(1, 2), RunKind::Data), Room::Left);
        assert_eq!(runs.add(PageRange::new(2, 9), RunKind::Hole), Room::Left);
        let expected = vec![
            Run {
                len: 7680,
                kind: RunKind::Data,
            },
            Run {
                len: 512,
                kind: RunKind::Hole,
            },
        ];
        assert_eq!(runs.runs, expected);
    }

    #[test]
    fn a_status_ends_where_its_runs_are_used_up() {
        let mut runs = runs(0, 1 << 20, 1);
        assert_eq!(runs.add(PageRange::new(0, 1), RunKind::Hole), Room::Left);
        assert_eq!(runs.add(PageRange::new(1, 2), RunKind::Data), Room::None);
        assert_eq!(runs.runs.len(), 1);
    }
}
