//! How far one volume's writes may be ahead of the kernel, and of the device, while others are in use. Pure.
//!
//! The log is one line: a write is answered when all before it are with the kernel. So a client with a deep queue would have
//! each write of a neighbour wait for the whole of it. In company it stands in that line with a few, and the rest waits
//! before it (`docs/internals/data-path.md`).
//!
//! And a flush is answered when all before it are on the device. In company they go there unasked
//! (`docs/internals/data-path.md`).

use crate::Id;

/// Requests of one volume in a row behind which it is alone: a good tenth of a second of a flood, in which a neighbour's
/// next is likely to come.
const ALONE_AFTER: u32 = 16 << 10;
/// The same behind which no neighbour's flush is thought to come: ten seconds of a flood. A guest flushes every five.
const NEIGHBOURS_GONE_AFTER: u32 = 1 << 20;
/// Short writes in the line.
const WRITES_MAX: u64 = 8;
/// Pages of a short write, on average. Of longer ones a deep queue makes one long write, which costs less than its parts.
pub(crate) const SHORT_PAGES_MAX: u64 = 3;

/// Whether several volumes are in use.
#[derive(Debug, Default)]
pub(crate) struct Contention {
    last: Option<Id>,
    /// Since one of another volume; none if there never was one.
    requests: Option<u32>,
}

/// What a volume has appended since the kernel last had all of it.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Lead {
    writes: u64,
    pages: u64,
}

impl Contention {
    /// A client reads or writes.
    pub(crate) fn asked(&mut self, volume: Id) {
        self.requests = match self.last.replace(volume) {
            Some(last) if last != volume => Some(0),
            _ => self.requests.map(|it| it.saturating_add(1)),
        };
    }

    /// Whether a flush may come that would wait for the writes of another volume.
    pub(crate) fn has_neighbours(&self) -> bool {
        self.requests.is_some_and(|it| it < NEIGHBOURS_GONE_AFTER)
    }

    /// Whether a volume with this lead may append once more.
    pub(crate) fn admits(&self, lead: Lead) -> bool {
        let are_short = lead.pages <= SHORT_PAGES_MAX * lead.writes;
        let is_alone = self.requests.is_none_or(|it| it >= ALONE_AFTER);
        is_alone || lead.writes < WRITES_MAX || !are_short
    }
}

impl Lead {
    /// With one more write.
    pub(crate) fn and(self, pages: u64) -> Self {
        Self {
            writes: self.writes + 1,
            pages: self.pages + pages,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FLOOD: Id = Id([1; 16]);

    /// Writes of so many pages that are let into the line, of a hundred.
    fn admitted(contention: &Contention, pages: u64) -> usize {
        let leads = std::iter::successors(Some(Lead::default()), |it| Some(it.and(pages)));
        leads
            .take(100)
            .take_while(|it| contention.admits(*it))
            .count()
    }

    #[test]
    fn a_neighbour_is_remembered_for_longer() {
        let mut contention = Contention::default();
        contention.asked(FLOOD);
        assert!(!contention.has_neighbours());
        contention.asked(Id([2; 16]));
        (0..NEIGHBOURS_GONE_AFTER).for_each(|_| contention.asked(FLOOD));
        assert!(contention.has_neighbours());
        contention.asked(FLOOD);
        assert!(!contention.has_neighbours());
    }

    #[test]
    fn few_short_writes_stand_in_line_for_a_while_after_a_request_of_another_volume() {
        let mut contention = Contention::default();
        contention.asked(FLOOD);
        assert_eq!(admitted(&contention, 1), 100);
        contention.asked(Id([2; 16]));
        for _ in 0..ALONE_AFTER {
            contention.asked(FLOOD);
            assert_eq!([1, 4].map(|pages| admitted(&contention, pages)), [8, 100]);
        }
        contention.asked(FLOOD);
        assert_eq!(admitted(&contention, 1), 100);
    }
}
