//! What consoles say, as far as there is room: a guest that says much must not fill the disk that the cache is on.
//!
//! QEMU goes on writing to the file that it has opened, wherever that is moved. So what is in it is copied aside, and it is emptied; a
//! line that comes between the two is lost.

use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::path::Path;

/// Of each machine, twice: what it says, and what it said before.
const LOG_BYTES_MAX: u64 = 16 << 20;

pub(super) fn is_full(log: &Path) -> bool {
    std::fs::metadata(log).is_ok_and(|it| it.len() > LOG_BYTES_MAX)
}

/// What was said goes aside, and what was said before that goes.
pub(super) fn cut(log: &Path) -> io::Result<()> {
    let kept = tail(log, LOG_BYTES_MAX).and_then(|said| std::fs::write(before(log), said));
    // Also where it could not be kept: a disk that is full gets its room back.
    File::options().write(true).open(log)?.set_len(0)?;
    kept
}

pub(super) fn delete(log: &Path) -> io::Result<()> {
    for path in [log, &before(log)] {
        match std::fs::remove_file(path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }
    Ok(())
}

/// The last that was said.
pub(super) fn end(log: &Path, bytes_max: u64) -> io::Result<Vec<u8>> {
    let now = tail(log, bytes_max)?;
    let room = bytes_max.saturating_sub(now.len() as u64);
    // Most have said little.
    let before = tail(&before(log), room).unwrap_or_default();
    Ok([before, now].concat())
}

fn before(log: &Path) -> std::path::PathBuf {
    log.with_extension("log.1")
}

fn tail(path: &Path, bytes_max: u64) -> io::Result<Vec<u8>> {
    let mut file = File::open(path)?;
    let len = file.metadata()?.len();
    file.seek(SeekFrom::Start(len.saturating_sub(bytes_max)))?;
    let mut tail = Vec::new();
    file.take(bytes_max).read_to_end(&mut tail)?;
    Ok(tail)
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    #[test]
    fn a_log_is_cut_and_read_as_one() -> io::Result<()> {
        let folder = tempfile::tempdir()?;
        let log = folder.path().join("web.log");
        // As QEMU has it.
        let mut console = File::options().append(true).create(true).open(&log)?;
        io::copy(
            &mut io::repeat(b'a').take(100 + LOG_BYTES_MAX),
            &mut console,
        )?;
        assert!(is_full(&log));
        cut(&log)?;
        console.write_all(b"bc")?;
        assert!(!is_full(&log));
        assert_eq!(std::fs::read(&log)?, b"bc");
        assert_eq!(std::fs::metadata(before(&log))?.len(), LOG_BYTES_MAX);
        assert_eq!(end(&log, 4)?, b"aabc");
        assert_eq!(end(&log, 1)?, b"c");
        delete(&log)?;
        delete(&log)?;
        assert_eq!(std::fs::read_dir(&folder)?.count(), 0);
        Ok(())
    }
}
