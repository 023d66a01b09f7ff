//! Guest RAM as a volume (protocol rule 34).
//!
//! ```text
//! save:   paused guest ── changed pages ──► NAME.memory ── snapshot ──► NAME.memory@ram.ID
//! resume: NAME.memory@ram.ID ── NBD ──► pager ── FUSE ──► private mapping in the hypervisor
//! ```
//!
//! An image has a random ID and never changes, so all VMs that resume from it on one node share its clean pages.

pub mod image;
pub mod pager;

use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;

pub const PAGE_BYTES: u32 = 4096;

/// How the memory of a running instance can be saved.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Paging {
    /// Only as one complete stream. The text says why.
    Stream(&'static str),
    /// Page by page. Pages that the guest has not written are zero.
    Anonymous,
    /// Page by page. Pages that the guest has not written are in this snapshot of its memory volume.
    Mapped(String),
}

/// The memory of a paused instance. It is valid only while the instance stays paused.
pub struct Capture {
    pub ram_bytes: u64,
    /// Everything but RAM, in the form that the driver loads.
    pub state: Vec<u8>,
    /// The pages that the guest has written since it booted or resumed, and has not freed.
    pub dirty: Vec<Range<u32>>,
    /// The pages that it needed first after its last resume.
    pub working_set: Vec<u32>,
    pub read: ReadPages,
}

pub type ReadPages = Box<dyn Fn(Range<u32>) -> io::Result<Vec<u8>> + Send>;

/// Each item has an offset, a length and the data, or `None` for zeros.
pub type Writes = Box<dyn Iterator<Item = io::Result<(u64, u32, Option<Vec<u8>>)>> + Send>;

impl std::fmt::Debug for Capture {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Capture({} bytes)", self.ram_bytes)
    }
}

/// Reads pages from a file that has the whole RAM.
pub(crate) fn read_pages(file: std::fs::File) -> ReadPages {
    Box::new(move |pages| {
        let mut data = vec![0; pages.len() * PAGE_BYTES as usize];
        file.read_exact_at(&mut data, offset_of(pages.start))
            .map(|()| data)
    })
}

pub fn offset_of(page: u32) -> u64 {
    u64::from(page) * u64::from(PAGE_BYTES)
}
