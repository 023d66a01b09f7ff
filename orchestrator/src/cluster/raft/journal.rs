//! The newest entries of the log, one behind the other (drawn in `docs/format/raft-journal.md`).
//!
//! `raft.redb` writes pages in seven places for each change, and flushes them all; a command would wait for that on every node. Here it
//! waits for one write to a place that the disk knows already. What the file has on the disk begins the journal anew, under the next
//! generation: so it never has to be emptied, and what is left of older ones is told by its number.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

/// With this much in it, the next entries go to the database itself.
pub(super) const BYTES_MAX: usize = 4 << 20;
/// A record begins on a page of its own: one that is torn takes no older one with it.
const PAGE: usize = 4096;
const HEAD_BYTES: usize = 16;

/// An entry as it is kept: its index, and its text.
pub(super) type Written = (u64, Vec<u8>);

/// Bytes that are on the disk when a write returns.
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

/// Makes a new one, or opens that which is there.
pub(super) fn file(path: &Path, is_new: bool) -> io::Result<File> {
    let mut options = File::options();
    options.read(true).write(true);
    if !is_new {
        return options.open(path);
    }
    let file = options.create(true).truncate(true).open(path)?;
    // Written, and not only reserved: else each flush would have to note where its bytes are.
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
    /// Reads what one generation has left. Nothing may be appended before the next one has begun.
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

    /// Takes nothing more until a generation begins, and says which is the next.
    pub(super) fn close(&mut self) -> u64 {
        self.end = BYTES_MAX;
        self.generation + 1
    }

    /// All that was in it is in the database, on the disk.
    pub(super) fn begin(&mut self, generation: u64) {
        self.generation = generation;
        self.end = 0;
    }

    /// On the disk when it returns true; false if there is no room for it.
    pub(super) fn append(&mut self, entries: &[Written]) -> io::Result<bool> {
        let record = pack(entries, self.generation);
        if record.len() > BYTES_MAX - self.end {
            return Ok(false);
        }
        // A disk that has failed once may say that all is well when it is asked again.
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

/// The first record, and where the next would begin. None: there is none, of this generation and whole.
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
