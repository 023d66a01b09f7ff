//! Reports data and holes, from the log first and then from the published map.

use blockcache::{Known, PageRange};
use glidefs_nbd::device::{IoError, Run, RunKind};
use glidefs_volume::Source;
use world::World;

use crate::export::Export;

/// The log and map are scanned in windows, because a client may want only one run and a window can have one per page.
/// The window grows while it contains few runs.
const WINDOW_BYTES_MIN: u64 = 16 << 20;
const WINDOW_BYTES_MAX: u64 = 128 << 20;
const FEW_RUNS: usize = 64;
/// Bytes scanned per request. The client must request the rest separately.
const STATUS_BYTES_MAX: u64 = 64 << 30;
/// Runs and map lookups to process before yielding.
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
        // Reporting data is always safe: it implies nothing about the contents.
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

/// Builds a block status response.
#[derive(Debug)]
struct Runs {
    runs: Vec<Run>,
    /// End of the range covered so far.
    at: u64,
    end: u64,
    runs_max: usize,
    /// Log runs and map extents processed since the last yield, including merged ones.
    seen: usize,
}

/// Whether the response can take more runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Room {
    Left,
    None,
}

impl Runs {
    /// Adds the part of `pages` between `at` and `end`.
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
