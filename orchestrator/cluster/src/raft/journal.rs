//! A write-ahead journal for the newest Raft entries (see `docs/format/raft-journal.md`).
//!
//! A durable `raft.redb` commit writes and flushes pages in seven places, which would delay each command on every node.
//! The journal needs one write to preallocated space. Each durable database commit restarts the journal with the next
//! generation number. That number identifies stale records, so the file never has to be cleared.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

/// Journal size. Entries that do not fit are committed directly to the database.
pub(super) const BYTES_MAX: usize = 4 << 20;
/// Records are page-aligned so that a torn write cannot damage an earlier record.
const PAGE: usize = 4096;
const HEAD_BYTES: usize = 16;

/// An entry's index and serialized bytes.
pub(super) type Written = (u64, Vec<u8>);

/// Storage whose writes are durable when they return.
pub(super) trait Medium: Send {
    fn read(&mut self) -> io::Result<Vec<u8>>;
    fn write(&mut self, at: usize, bytes: &[u8]) -> io::Result<()>;
}

impl Medium for File {
    fn read(&mut self) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; BYTES_MAX];
        self.read_exact_at(&mut bytes, 0)?;
        Ok(bytes)
    }

    fn write(&mut self, at: usize, bytes: &[u8]) -> io::Result<()> {
        self.write_all_at(bytes, at as u64)?;
        self.sync_data()
    }
}

/// Creates or opens the journal file.
pub(super) fn file(path: &Path, is_new: bool) -> io::Result<File> {
    let mut options = File::options();
    options.read(true).write(true);
    if !is_new {
        return options.open(path);
    }
    let file = options.create(true).truncate(true).open(path)?;
    // Write zeros instead of only reserving space, or each flush would also update extent metadata.
    file.write_all_at(&vec![0; BYTES_MAX], 0)?;
    file.sync_all()?;
    let folder = path.parent().unwrap_or(Path::new("."));
    File::open(folder)?.sync_all()?;
    Ok(file)
}

pub(super) struct Journal {
    medium: Box<dyn Medium>,
    generation: u64,
    end: usize,
}

impl Journal {
    /// Reads the entries of `generation`. Appends are refused until the next generation begins.
    pub(super) fn open(
        mut medium: Box<dyn Medium>,
        generation: u64,
    ) -> io::Result<(Self, Vec<Written>)> {
        let bytes = medium.read()?;
        let mut written = Vec::new();
        let mut end = 0;
        while let Some((entries, length)) = record(&bytes[end..], generation) {
            written.extend(entries);
            end += length;
        }
        // Each record is on the disk before the next is begun: only the last can be torn.
        let mut behind = (end + PAGE..BYTES_MAX).step_by(PAGE);
        if behind.any(|at| record(&bytes[at..], generation).is_some()) {
            let why = format!(
                "the entries at byte {end} are damaged and later entries exist, so the disk has lost data; remove this node and join it again"
            );
            return Err(io::Error::new(io::ErrorKind::InvalidData, why));
        }
        let journal = Self {
            medium,
            generation,
            end: BYTES_MAX,
        };
        Ok((journal, written))
    }

    /// Refuses appends until `begin` is called. Returns the next generation number.
    pub(super) fn close(&mut self) -> u64 {
        self.end = BYTES_MAX;
        self.generation + 1
    }

    /// Starts a generation. All earlier entries must be durable in the database.
    pub(super) fn begin(&mut self, generation: u64) {
        self.generation = generation;
        self.end = 0;
    }

    /// Returns true once the entries are durable, or false if they do not fit.
    pub(super) fn append(&mut self, entries: &[Written]) -> io::Result<bool> {
        let record = pack(entries, self.generation);
        if record.len() > BYTES_MAX - self.end {
            return Ok(false);
        }
        // Stay closed after an error: a retried fsync can falsely report success.
        let at = std::mem::replace(&mut self.end, BYTES_MAX);
        self.medium.write(at, &record)?;
        self.end = at + record.len();
        Ok(true)
    }
}

fn pack(entries: &[Written], generation: u64) -> Vec<u8> {
    let mut record = vec![0; HEAD_BYTES];
    for (index, text) in entries {
        let length = u32::try_from(text.len()).expect("a command is small");
        record.extend_from_slice(&index.to_le_bytes());
        record.extend_from_slice(&length.to_le_bytes());
        record.extend_from_slice(text);
    }
    let length = u32::try_from(record.len()).expect("a batch is small");
    record[4..8].copy_from_slice(&length.to_le_bytes());
    record[8..16].copy_from_slice(&generation.to_le_bytes());
    let sum = checksum(&record[4..]);
    record[..4].copy_from_slice(&sum.to_le_bytes());
    record.resize(record.len().next_multiple_of(PAGE), 0);
    record
}

/// Parses the first record into its entries and padded length. `None` unless it is intact and of this generation.
fn record(bytes: &[u8], generation: u64) -> Option<(Vec<Written>, usize)> {
    let (sum, length) = (number(bytes, 0)?, number(bytes, 4)? as usize);
    let record = bytes.get(..length)?;
    let is_of_it = record.get(8..HEAD_BYTES)? == generation.to_le_bytes();
    if !is_of_it || checksum(&record[4..]) != sum {
        return None;
    }
    let mut entries = Vec::new();
    let mut rest = record.get(HEAD_BYTES..)?;
    while !rest.is_empty() {
        let (index, behind) = rest.split_first_chunk::<8>()?;
        let length = number(behind, 0)? as usize;
        let text = behind.get(4..4 + length)?;
        entries.push((u64::from_le_bytes(*index), text.to_vec()));
        rest = &behind[4 + length..];
    }
    Some((entries, length.next_multiple_of(PAGE)))
}

fn number(bytes: &[u8], at: usize) -> Option<u32> {
    let number = bytes.get(at..)?.first_chunk()?;
    Some(u32::from_le_bytes(*number))
}

fn checksum(bytes: &[u8]) -> u32 {
    let sum = crc_fast::checksum(crc_fast::CrcAlgorithm::Crc32Iscsi, bytes);
    u32::try_from(sum).expect("32 bits")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn flip(file: &File, at: usize) {
        let mut byte = [0];
        file.read_exact_at(&mut byte, at as u64).unwrap();
        file.write_all_at(&[byte[0] ^ 1], at as u64).unwrap();
    }

    fn entries(indexes: std::ops::Range<u64>) -> Vec<Written> {
        let entry = |index| (index, format!("entry {index:04} ").repeat(350).into_bytes());
        indexes.map(entry).collect()
    }

    /// Two generations, of which the first is the longer one.
    fn written() -> File {
        let folder = tempfile::tempdir().unwrap();
        let bytes = file(&folder.path().join("journal"), true).unwrap();
        let (mut journal, none) = open(&bytes, 1).unwrap();
        assert_eq!(none, []);
        assert!(!journal.append(&entries(0..1)).unwrap(), "none has begun");
        for (generation, count) in [(2, 9), (3, 3)] {
            journal.begin(generation);
            for index in 0..count {
                let two = entries(2 * index..2 * index + 2);
                assert!(journal.append(&two).unwrap());
            }
        }
        bytes
    }

    fn open(file: &File, generation: u64) -> io::Result<(Journal, Vec<Written>)> {
        Journal::open(Box::new(file.try_clone().unwrap()), generation)
    }

    fn read(file: &File, generation: u64) -> io::Result<Vec<Written>> {
        Ok(open(file, generation)?.1)
    }

    #[test]
    fn what_was_written_is_there_and_nothing_of_another_generation() {
        let bytes = written();
        assert_eq!(read(&bytes, 3).unwrap(), entries(0..6));
        assert_eq!(read(&bytes, 4).unwrap(), []);
    }

    #[test]
    fn one_that_is_torn_is_left_out_and_one_in_the_middle_is_said() {
        let bytes = written();
        let length = pack(&entries(0..2), 3).len();
        assert_eq!(length, 2 * PAGE);
        flip(&bytes, 3 * length - PAGE);
        assert!(read(&bytes, 3).unwrap() == entries(0..4));
        flip(&bytes, 3 * length - PAGE);
        flip(&bytes, length + 20);
        let told = read(&bytes, 3).err().unwrap().to_string();
        assert!(told.contains("at byte 8192 are damaged"), "{told}");
    }

    #[test]
    fn one_that_is_full_says_so() {
        let bytes = written();
        let (mut journal, _) = open(&bytes, 3).unwrap();
        let next = journal.close();
        journal.begin(next);
        let mut count = 0;
        while journal.append(&entries(count..count + 1)).unwrap() {
            count += 1;
        }
        assert_eq!(count, (BYTES_MAX / PAGE) as u64);
        assert_eq!(read(&bytes, next).unwrap(), entries(0..count));
    }

    #[test]
    fn the_format_is_that_of_the_page_about_it() {
        let record = pack(&[(7, b"{}".to_vec()), (8, b"[1]".to_vec())], 3);
        let hex: String = record[..45].iter().map(|it| format!("{it:02x}")).collect();
        assert_eq!(
            hex,
            "f57ed3082d00000003000000000000000700000000000000020000007b7d0800000000000000030000005b315d"
        );
        assert!(record[45..].iter().all(|it| *it == 0));
    }
}
