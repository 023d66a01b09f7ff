//! Detects sequential read streams and predicts their next pages. Pure: pages in, pages out.
//!
//! ```text
//!  begun          next                       next + window
//!    |-- was read --|-- was fetched --|-- next piece --|
//! ```
//!
//! The window equals the amount read sequentially so far, or twice that once it exceeds a typical small file, up to
//! [`WINDOW_PAGES_MAX`]. That also bounds wasted fetches. An isolated read has no window, so random reads trigger no
//! read-ahead. The exception is a large read at page 0, which is treated as a disk copy and whose window grows faster
//! ([`COPY_TIMES`]).
//!
//! Several streams are tracked. A new one replaces the least recently used.

use blockcache::{PAGE_BYTES, PageRange};

const STREAMS_MAX: usize = 8;
/// The window limit exceeds the in-flight limit ([`super::fetch_scheduler`]): pieces complete out of order, and one
/// slow piece must not block new requests.
const WINDOW_PAGES_MAX: u64 = (40 << 20) / PAGE_BYTES;
/// Past this length a stream gets a double window, and reaches the maximum one round trip sooner.
const TRUSTED_PAGES: u64 = (1 << 20) / PAGE_BYTES;
/// Window multiplier, up to half the maximum window, for a stream that has read [`SPLIT_PAGES_MIN`] from page 0. It
/// saves a disk copy one to three round trips, and wastes that much data if the stream stops.
const COPY_TIMES: u64 = 8;
/// Piece size limits. Pieces are capped because their first pages are needed soon. The cap is one frame below the
/// request limit, which sixteen encrypted frames would exceed. The minimum is one frame, the smallest fetch, or two
/// small consecutive reads would fetch ten times their size.
const PIECE_PAGES_MAX: u64 = (2 << 20) / PAGE_BYTES - PIECE_PAGES_MIN;
const PIECE_PAGES_MIN: u64 = 32;
/// A short window is split into this many pieces, since parallel connections are faster than one. It is not split below
/// [`SPLIT_PAGES_MIN`], where latency exceeds transfer time.
const PIECES: u64 = 8;
pub(crate) const SPLIT_PAGES_MIN: u64 = (512 << 10) / PAGE_BYTES;
/// Reordering tolerated within a stream, in requests.
const DISORDER: u64 = 8;

/// The read streams of one export.
#[derive(Debug, Default)]
pub(crate) struct SequentialDetector {
    streams: Vec<Stream>,
    /// Reads so far.
    reads: u64,
}

#[derive(Clone, Copy, Debug)]
struct Stream {
    begun: u64,
    /// The first unread page.
    next: u64,
    /// Pages read since `begun`.
    pages: u64,
    /// Known to be sequential: a second read extended the stream, or it began with a large read at page 0.
    is_proved: bool,
    /// End of the range fetched or being fetched.
    ahead: u64,
    /// Value of the read counter at this stream's last read.
    seen: u64,
}

impl SequentialDetector {
    /// Records a read.
    pub(crate) fn follow(&mut self, read: PageRange) {
        self.reads += 1;
        let seen = self.reads;
        let mut known = self.streams.iter_mut();
        if let Some(stream) = known.find(|it| it.is_continued_by(read)) {
            stream.go_on(read);
            stream.seen = seen;
            return;
        }
        let new = Stream {
            begun: read.start.0,
            next: read.end.0,
            pages: read.pages(),
            is_proved: read.start.0 == 0 && read.pages() >= SPLIT_PAGES_MIN,
            ahead: read.end.0,
            seen,
        };
        if self.streams.len() < STREAMS_MAX {
            self.streams.push(new);
        } else if let Some(oldest) = self.streams.iter_mut().min_by_key(|it| it.seen) {
            *oldest = new;
        }
    }

    /// Whether `read` continues a tracked stream.
    pub(crate) fn knows(&self, read: PageRange) -> bool {
        self.streams.iter().any(|it| it.is_continued_by(read))
    }

    /// Whether any stream needs a fetch. `end` is the export's size in pages.
    pub(crate) fn lacks(&self, end: u64) -> bool {
        let mut lacking = self.streams.iter();
        lacking.any(|it| it.piece(WINDOW_PAGES_MAX, end).is_some())
    }

    /// Returns the next piece for the stream that will run out first, and marks it as fetched.
    pub(crate) fn next(&mut self, window_max: u64, end: u64) -> Option<PageRange> {
        let lacking = self.streams.iter_mut().filter_map(|stream| {
            let piece = stream.piece(window_max, end)?;
            Some((piece, stream))
        });
        let first = lacking.min_by_key(|(piece, stream)| piece.start.0 - stream.next);
        let (piece, stream) = first?;
        stream.ahead = piece.end.0;
        Some(piece)
    }

    /// Drops all streams after read-ahead failed, so each must be detected again.
    pub(crate) fn forget(&mut self) {
        self.streams.clear();
    }
}

impl Stream {
    /// Tolerates reordered requests, within a distance that is bounded by the stream's length.
    fn is_continued_by(&self, read: PageRange) -> bool {
        let near = (DISORDER * read.pages()).min(self.next - self.begun);
        (self.next.saturating_sub(2 * near)..=self.next + near).contains(&read.start.0)
    }

    fn go_on(&mut self, read: PageRange) {
        self.pages += read.pages();
        self.is_proved |= read.start.0 < self.begun || read.end.0 > self.next;
        self.begun = self.begun.min(read.start.0);
        self.next = self.next.max(read.end.0);
        // Decay the history, so that a long stream that starts skipping pages is detected quickly.
        let span = self.next - self.begun;
        if span > 2 * WINDOW_PAGES_MAX {
            self.begun += span / 2;
            self.pages /= 2;
        }
    }

    fn window(&self) -> u64 {
        let span = self.next - self.begun;
        let is_dense = self.pages * 4 > span * 3;
        match self.pages.min(span) {
            _ if !self.is_proved || !is_dense => 0,
            read @ SPLIT_PAGES_MIN.. if self.begun == 0 => {
                (COPY_TIMES * read).min(WINDOW_PAGES_MAX / 2).max(2 * read)
            }
            read @ ..=TRUSTED_PAGES => read,
            read => 2 * read,
        }
    }

    fn piece(&self, window_max: u64, end: u64) -> Option<PageRange> {
        let window = self.window().min(window_max).min(WINDOW_PAGES_MAX);
        let from = self.ahead.max(self.next);
        let to = (self.next + window).min(end);
        let lacking = to.checked_sub(from).filter(|pages| *pages > 0)?;
        // Wait until a large piece is due, except at the end of the export.
        let most = (window / PIECES).clamp(SPLIT_PAGES_MIN, PIECE_PAGES_MAX);
        let worth = (window / 2).clamp(PIECE_PAGES_MIN, most);
        let is_worth_it = lacking >= worth || to == end;
        is_worth_it.then(|| PageRange::new(from, from + lacking.min(most)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const END: u64 = 1 << 24;
    /// A nonzero start, so that the stream does not count as a disk copy.
    const BEGUN: u64 = 1 << 20;

    /// Records a read and returns all pieces that it triggers.
    fn read(streams: &mut SequentialDetector, start: u64, pages: u64, end: u64) -> Vec<PageRange> {
        streams.follow(PageRange::new(start, start + pages));
        let pieces = std::iter::from_fn(|| streams.next(u64::MAX, end));
        pieces.collect()
    }

    fn count(pieces: &[PageRange]) -> u64 {
        pieces.iter().map(|it| it.pages()).sum()
    }

    #[test]
    fn a_reader_in_order_is_read_ahead_without_gaps_and_twice_as_far_each_time() {
        for len in [1, 32, 256] {
            let (mut streams, mut ahead, mut widest) = (SequentialDetector::default(), 0, 0);
            for at in (0..100_000).step_by(usize::try_from(len).expect("small")) {
                for piece in read(&mut streams, BEGUN + at, len, END) {
                    let piece = PageRange::new(piece.start.0 - BEGUN, piece.end.0 - BEGUN);
                    assert!(
                        piece.start.0 == ahead || ahead < at + len,
                        "{piece} {ahead}"
                    );
                    assert!(piece.pages() <= PIECE_PAGES_MAX);
                    ahead = piece.end.0;
                }
                let window = ahead.saturating_sub(at + len);
                let times = if at + len > TRUSTED_PAGES { 2 } else { 1 };
                assert!(window <= times * (at + len), "{window} at {at}");
                widest = widest.max(window);
                if at > 2 * WINDOW_PAGES_MAX {
                    assert!(window >= WINDOW_PAGES_MAX - PIECE_PAGES_MAX, "{window}");
                }
            }
            assert!((WINDOW_PAGES_MAX - PIECE_PAGES_MAX..=WINDOW_PAGES_MAX).contains(&widest));
        }
    }

    /// Models a high-latency store: the client consumes all requested data, then waits.
    #[test]
    fn the_window_is_full_after_few_round_trips_of_several_requests_each() {
        let (mut streams, mut at, mut ahead) = (SequentialDetector::default(), 0, 0);
        let mut requests = Vec::new();
        while ahead < at + WINDOW_PAGES_MAX - PIECE_PAGES_MAX {
            let (here, mut pieces) = (ahead, Vec::new());
            while at <= here {
                pieces.extend(read(&mut streams, at, 256, END));
                at += 256;
            }
            ahead = pieces.last().map_or(at, |piece| piece.end.0);
            requests.push(pieces.len());
        }
        assert!(requests.len() <= 3, "{requests:?}");
        assert!(requests.iter().all(|count| *count >= 8), "{requests:?}");
    }

    #[test]
    fn who_reads_at_random_gets_nothing_that_he_did_not_ask_for() {
        let mut streams = SequentialDetector::default();
        let mut at = 1_u64;
        let mut fetched = 0;
        for _ in 0..10_000 {
            at = at.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            fetched += count(&read(&mut streams, (at >> 32) % END, 1, END));
        }
        assert!(fetched <= 10, "{fetched} pages of 10,000 reads");
    }

    #[test]
    fn only_a_long_read_of_the_first_pages_is_an_order_by_itself() {
        let ahead =
            |start, pages| count(&read(&mut SequentialDetector::default(), start, pages, END));
        assert_eq!([ahead(0, 256), ahead(0, 32), ahead(256, 256)], [2048, 0, 0]);
    }

    #[test]
    fn a_copy_that_stops_early_has_cost_half_a_window_at_most() {
        let (mut streams, mut ahead) = (SequentialDetector::default(), 0);
        for at in (0..WINDOW_PAGES_MAX / 4).step_by(32) {
            let last = read(&mut streams, at, 32, END).pop();
            ahead = last.map_or(ahead, |piece| piece.end.0);
            let most = match at + 32 {
                read @ ..SPLIT_PAGES_MIN => read,
                _ => WINDOW_PAGES_MAX / 2,
            };
            assert!(ahead <= at + 32 + most, "{ahead} at {at}");
        }
    }

    #[test]
    fn who_leaves_pages_out_is_not_read_ahead() {
        let mut streams = SequentialDetector::default();
        for n in 0..1000 {
            assert_eq!(read(&mut streams, n * 128, 32, END), []);
        }
        // This also holds after a long sequential run.
        let mut streams = SequentialDetector::default();
        (0..1000).for_each(|n| drop(read(&mut streams, n * 32, 32, END)));
        let after = (0..1000).map(|n| count(&read(&mut streams, 32_000 + n * 128, 32, END)));
        assert!(after.sum::<u64>() <= 2 * WINDOW_PAGES_MAX);
    }

    #[test]
    fn readers_side_by_side_are_told_apart_and_who_lacks_most_comes_first() {
        let mut streams = SequentialDetector::default();
        for n in 0..100 {
            for reader in 0..6 {
                let start = (reader << 20) + n * 32;
                let pieces = read(&mut streams, start, 32, END);
                assert!(pieces.iter().all(|it| it.start.0 >> 20 == reader));
            }
        }
        streams.follow(PageRange::new(3200, 10_000));
        streams.follow(PageRange::new((1 << 20) + 3200, (1 << 20) + 3232));
        let first = streams
            .next(WINDOW_PAGES_MAX, END)
            .expect("he has caught up");
        assert_eq!(first.start.0, 10_000);
    }

    #[test]
    fn requests_that_overtake_each_other_are_one_reader() {
        let mut streams = SequentialDetector::default();
        let mut fetched = 0;
        for eight in 0..30 {
            for place in [1, 0, 3, 2, 7, 5, 6, 4] {
                fetched += count(&read(&mut streams, (eight * 8 + place) * 32, 32, END));
            }
        }
        assert_eq!(streams.streams.len(), 1);
        assert!(fetched >= WINDOW_PAGES_MAX, "{fetched}");
    }

    #[test]
    fn nothing_is_fetched_beyond_the_end_and_the_last_pages_are() {
        let mut streams = SequentialDetector::default();
        let end = 1003;
        let mut last = 0;
        for at in (0..960).step_by(32) {
            for piece in read(&mut streams, at, 32, end) {
                last = piece.end.0;
            }
        }
        assert_eq!(last, end);
        assert!(!streams.lacks(end));
    }

    #[test]
    fn a_small_cache_has_a_small_window() {
        let mut streams = SequentialDetector::default();
        for at in (0..10_000).step_by(32) {
            streams.follow(PageRange::new(at, at + 32));
            while let Some(piece) = streams.next(64, END) {
                assert!(piece.end.0 <= at + 32 + 64);
            }
        }
        assert!(streams.lacks(END) && streams.next(0, END).is_none());
        streams.forget();
        assert!(!streams.lacks(END));
    }
}
