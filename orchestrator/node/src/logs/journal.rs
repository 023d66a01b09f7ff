//! Appends the consoles' output to one journal file for each VM. Everything here blocks.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _};
use std::path::{Path, PathBuf};

use blixard_api::logs::Log;
use blixard_api::model::{Generation, Name};

use super::records::{self, BODY_BYTES_MAX, HEADER_BYTES, Header, Id, JOURNALS_MAX, Selection};
use super::{RETENTION_MS, otlp};

/// Of one console in one pass. Anything older is skipped.
const READ_BYTES_MAX: u64 = BODY_BYTES_MAX / 4;
/// A longer line is exported in parts.
const EXPORTED_LINE_BYTES_MAX: usize = 16 << 10;

/// A VM that is placed on this node.
#[derive(Debug)]
pub(super) struct Console {
    pub(super) id: Id,
    pub(super) generation: Generation,
    pub(super) namespace: Name,
    pub(super) deployment: Option<Name>,
}

/// The file stays open, so that its last lines can be read after the VM's deletion has removed it.
#[derive(Debug)]
struct Tail {
    console: Console,
    file: File,
    offset: u64,
    /// The start of a line that is not exported yet.
    partial: Vec<u8>,
}

#[derive(Debug)]
pub(super) struct Journals {
    directory: PathBuf,
    is_loaded: bool,
    is_failing: bool,
    pub(super) headers: BTreeMap<Id, Header>,
    tails: BTreeMap<Id, Tail>,
}

impl Journals {
    pub(super) fn new(directory: PathBuf) -> Self {
        Self {
            directory,
            is_loaded: false,
            is_failing: false,
            headers: BTreeMap::new(),
            tails: BTreeMap::new(),
        }
    }

    /// Reads the headers, once. A file that a power cut has damaged is removed.
    pub(super) fn load(&mut self) {
        if std::mem::replace(&mut self.is_loaded, true) {
            return;
        }
        for path in fs::read_dir(&self.directory)
            .into_iter()
            .flatten()
            .flatten()
            .map(|it| it.path())
        {
            let header = read_at(&path, 0, HEADER_BYTES as u64)
                .ok()
                .and_then(|it| Header::decode(&it));
            let is_whole = |it: &Header| {
                path == self.path(&it.id)
                    && path
                        .metadata()
                        .is_ok_and(|file| file.len() >= it.len + HEADER_BYTES as u64)
            };
            match header.filter(is_whole) {
                Some(header) => drop(self.headers.insert(header.id.clone(), header)),
                None => drop(fs::remove_file(path)),
            }
        }
    }

    /// `locate` finds an instance's console file, and where its output starts. Returns whether a console had output.
    pub(super) fn collect(
        &mut self,
        consoles: Vec<Console>,
        locate: impl Fn(&Name, Generation) -> Option<(PathBuf, u64)>,
        now_ms: u64,
    ) -> bool {
        let (mut old, mut has_output) = (std::mem::take(&mut self.tails), false);
        for console in consoles {
            let tail = match old.remove(&console.id) {
                Some(tail) if tail.console.generation == console.generation => Some(tail),
                Some(mut earlier) => {
                    let next = self.open(console, &locate);
                    let is_same = |it: &&Tail| is_same_file(&it.file, &earlier.file);
                    let end = next.as_ref().filter(is_same).map(|it| it.offset);
                    self.copy(&mut earlier, end, now_ms);
                    next.or(Some(earlier))
                }
                None => self.open(console, &locate),
            };
            if let Some(mut tail) = tail {
                has_output |= self.copy(&mut tail, None, now_ms);
                self.tails.insert(tail.console.id.clone(), tail);
            }
        }
        for mut tail in old.into_values() {
            self.copy(&mut tail, None, now_ms);
            export(&tail.console, &tail.partial, now_ms);
        }
        has_output
    }

    fn open(
        &self,
        console: Console,
        locate: impl Fn(&Name, Generation) -> Option<(PathBuf, u64)>,
    ) -> Option<Tail> {
        let (path, start) = locate(&console.id.0, console.generation)?;
        let known = self
            .headers
            .get(&console.id)
            .filter(|it| it.generation == console.generation.0);
        Some(Tail {
            offset: known.map_or(start, |it| it.offset),
            file: File::open(path).ok()?,
            console,
            partial: Vec::new(),
        })
    }

    /// Copies the console up to `end`, or up to its length. Returns false if there was nothing to copy.
    fn copy(&mut self, tail: &mut Tail, end: Option<u64>, now_ms: u64) -> bool {
        let copied = tail.read(end).and_then(|output| match output.is_empty() {
            true => Ok(false),
            false => {
                tail.export(&output, now_ms);
                self.append(tail, &output, now_ms).map(|()| true)
            }
        });
        match &copied {
            Ok(has_written) => self.is_failing &= !has_written,
            Err(error) if !std::mem::replace(&mut self.is_failing, true) => {
                tracing::warn!(vm = %tail.console.id.0, %error, "some console output was lost; check the disk of the data directory");
            }
            Err(_) => {}
        }
        copied.unwrap_or(true)
    }

    /// The header is written last, so a crash repeats the read from the console and adds nothing twice.
    fn append(&mut self, tail: &Tail, output: &[u8], now_ms: u64) -> io::Result<()> {
        let Console {
            id,
            generation,
            deployment,
            ..
        } = &tail.console;
        let mut header = match self.headers.get(id) {
            Some(header) => header.clone(),
            None => {
                self.make_room()?;
                Header {
                    id: id.clone(),
                    deployment: deployment.clone(),
                    generation: 0,
                    offset: 0,
                    len: 0,
                    epoch: now_ms,
                    last_ms: 0,
                    ended_ms: None,
                }
            }
        };
        // A client that follows the log takes the time as its cursor.
        (header.last_ms, header.generation, header.offset) =
            (now_ms.max(header.last_ms + 1), generation.0, tail.offset);
        let (record, path) = (
            records::encode(header.last_ms, generation.0, output),
            self.path(id),
        );
        if header.len + record.len() as u64 > BODY_BYTES_MAX {
            let body = [
                records::newest(&self.body(id, 0, header.len)?, BODY_BYTES_MAX / 2),
                &record,
            ]
            .concat();
            (header.len, header.epoch) = (body.len() as u64, header.last_ms);
            let next = path.with_extension("next");
            fs::write(&next, [header.encode(), body].concat())?;
            fs::rename(next, path)?;
        } else {
            let file = File::options()
                .write(true)
                .create(true)
                .truncate(false)
                .open(path)?;
            file.write_all_at(&record, HEADER_BYTES as u64 + header.len)?;
            header.len += record.len() as u64;
            file.write_all_at(&header.encode(), 0)?;
        }
        self.headers.insert(id.clone(), header);
        Ok(())
    }

    fn make_room(&mut self) -> io::Result<()> {
        let oldest = self
            .headers
            .values()
            .filter(|_| self.headers.len() >= JOURNALS_MAX)
            .min_by_key(|it| (it.ended_ms.is_none(), it.last_ms));
        if let Some(id) = oldest.map(|it| it.id.clone()) {
            self.remove(&id);
        }
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&self.directory)
    }

    /// The journals of the VMs that are not known to be deleted.
    pub(super) fn unended(&self) -> Vec<Id> {
        let headers = self
            .headers
            .values()
            .filter(|it| it.ended_ms.is_none() && !self.tails.contains_key(&it.id));
        headers.map(|it| it.id.clone()).collect()
    }

    /// Removes the journal of a deleted VM at once, and that of a replica after the retention time.
    pub(super) fn expire(&mut self, deleted: &[Id], now_ms: u64) {
        for id in deleted {
            let path = self.path(id);
            match self
                .headers
                .get_mut(id)
                .filter(|it| it.deployment.is_some())
            {
                Some(header) => {
                    header.ended_ms = Some(now_ms);
                    // After a failure, the next daemon starts the retention time again.
                    File::options()
                        .write(true)
                        .open(path)
                        .and_then(|it| it.write_all_at(&header.encode(), 0))
                        .ok();
                }
                None => self.remove(id),
            }
        }
        let expired = self
            .headers
            .values()
            .filter(|it| it.ended_ms.is_some_and(|at| now_ms >= at + RETENTION_MS));
        for id in Vec::from_iter(expired.map(|it| it.id.clone())) {
            self.remove(&id);
        }
    }

    fn remove(&mut self, id: &Id) {
        self.headers.remove(id);
        fs::remove_file(self.path(id)).ok();
    }

    pub(super) fn read(&self, selection: &Selection, now_ms: u64) -> Log {
        selection.read(
            self.headers.iter(),
            |id, header| self.body(id, 0, header.len),
            now_ms,
        )
    }

    pub(super) fn body(&self, id: &Id, start: u64, end: u64) -> io::Result<Vec<u8>> {
        read_at(&self.path(id), HEADER_BYTES as u64 + start, end - start)
    }

    fn path(&self, (vm, created_ms): &Id) -> PathBuf {
        self.directory.join(format!("{vm}.{created_ms}.log"))
    }
}

impl Tail {
    /// Starts over after a rotation has emptied the console file.
    fn read(&mut self, end: Option<u64>) -> io::Result<Vec<u8>> {
        let len = self.file.metadata()?.len();
        let (wanted, end) = (
            if self.offset > len { 0 } else { self.offset },
            end.unwrap_or(len).min(len),
        );
        let start = wanted.max(end.saturating_sub(READ_BYTES_MAX));
        let mut output =
            vec![0; usize::try_from(end.saturating_sub(start)).map_err(io::Error::other)?];
        let read = if output.is_empty() {
            0
        } else {
            self.file.read_at(&mut output, start)?
        };
        output.truncate(read);
        self.offset = start + read as u64;
        if start > wanted {
            let note = format!(
                "\nblixard: {} bytes of output were skipped, because the VM printed too fast\n",
                start - wanted
            );
            output.splice(..0, note.into_bytes());
        }
        Ok(output)
    }

    fn export(&mut self, output: &[u8], now_ms: u64) {
        for part in output
            .split_inclusive(|it| *it == b'\n')
            .filter(|_| otlp::is_enabled())
        {
            self.partial.extend(part);
            if part.ends_with(b"\n") || self.partial.len() >= EXPORTED_LINE_BYTES_MAX {
                export(&self.console, &std::mem::take(&mut self.partial), now_ms);
            }
        }
    }
}

fn export(console: &Console, line: &[u8], at_ms: u64) {
    let text = String::from_utf8_lossy(line.trim_ascii_end());
    if !text.is_empty() {
        let vm = &console.id.0;
        otlp::send(otlp::Record {
            service: console.deployment.as_ref().unwrap_or(vm).local().to_owned(),
            namespace: console.namespace.to_string(),
            at_ms,
            text: text.into_owned(),
            attributes: vec![("blixard.vm", vm.local().into())],
        });
    }
}

fn is_same_file(a: &File, b: &File) -> bool {
    let inode = |it: &File| {
        it.metadata()
            .ok()
            .map(|it| std::os::unix::fs::MetadataExt::ino(&it))
    };
    inode(a) == inode(b)
}

fn read_at(path: &Path, offset: u64, len: u64) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; usize::try_from(len).map_err(io::Error::other)?];
    File::open(path)?
        .read_exact_at(&mut bytes, offset)
        .map(|()| bytes)
}

#[cfg(test)]
pub(super) mod tests {
    use std::io::Write as _;

    use blixard_api::logs::LogQuery;

    use super::super::Subject;
    use super::*;

    pub(in crate::logs) struct Host {
        directory: tempfile::TempDir,
        pub(in crate::logs) journals: Journals,
        now_ms: u64,
    }

    pub(in crate::logs) fn name(text: &str) -> Name {
        text.parse().unwrap()
    }

    impl Host {
        pub(in crate::logs) fn new() -> Self {
            let directory = tempfile::tempdir().unwrap();
            Self {
                journals: Journals::new(directory.path().join("journals")),
                directory,
                now_ms: 1000,
            }
        }

        /// A replica of `web` prints, and the node collects it.
        pub(in crate::logs) fn print(&mut self, vm: &str, created_ms: u64, text: &str) {
            let path = self.directory.path().join(format!("{vm}{created_ms}"));
            File::options()
                .append(true)
                .create(true)
                .open(&path)
                .unwrap()
                .write_all(text.as_bytes())
                .unwrap();
            let console = Console {
                id: (name(vm), created_ms),
                generation: Generation(1),
                namespace: name("default"),
                deployment: Some(name("web")),
            };
            self.now_ms += 1;
            self.journals
                .collect(vec![console], |_, _| Some((path.clone(), 0)), self.now_ms);
        }

        fn restart(&mut self) {
            self.journals = Journals::new(self.journals.directory.clone());
            self.journals.load();
        }

        fn read(&self, subject: Subject, tail: Option<usize>) -> Vec<String> {
            let mut query = LogQuery::default();
            query.tail = tail;
            let log = self
                .journals
                .read(&Selection { subject, query }, self.now_ms);
            log.lines.into_iter().map(|it| it.text).collect()
        }
    }

    #[test]
    fn a_restart_neither_repeats_nor_splits_a_line() {
        let mut host = Host::new();
        host.print("a", 1, "one\ntw");
        host.restart();
        host.print("a", 1, "o\nthr");
        assert_eq!(
            host.read(Subject::Vm(name("a"), 1), None),
            ["one\n", "two\n", "thr"]
        );
        assert_eq!(host.read(Subject::Vm(name("a"), 1), Some(1)), ["two\n"]);
    }

    #[test]
    fn a_name_that_is_used_again_shows_no_earlier_log() {
        let mut host = Host::new();
        host.print("a", 1, "old\n");
        host.print("a", 5, "new\n");
        assert_eq!(host.read(Subject::Vm(name("a"), 5), None), ["new\n"]);
        assert_eq!(
            host.read(Subject::Deployment(name("web"), 3), None),
            ["new\n"]
        );
        assert_eq!(
            host.read(Subject::Deployment(name("web"), 1), None),
            ["old\n", "new\n"]
        );
    }

    #[test]
    fn a_replicas_log_outlives_it_for_the_retention_time() {
        let mut host = Host::new();
        host.print("a", 1, "bye\n");
        host.journals.expire(&[(name("a"), 1)], 5000);
        host.restart();
        for (now_ms, lines) in [(4999 + RETENTION_MS, 1), (5000 + RETENTION_MS, 0)] {
            host.journals.expire(&[], now_ms);
            assert_eq!(
                host.read(Subject::Deployment(name("web"), 0), None).len(),
                lines
            );
        }
        assert_eq!(fs::read_dir(&host.journals.directory).unwrap().count(), 0);
    }

    #[test]
    fn a_noisy_vm_keeps_its_newest_lines_in_a_bounded_file() {
        let mut host = Host::new();
        let line = |number: usize| format!("{number:099}\n");
        for batch in 0..50 {
            host.print(
                "a",
                1,
                &(0..1000)
                    .map(|it| line(batch * 1000 + it))
                    .collect::<String>(),
            );
        }
        assert!(
            host.journals
                .path(&(name("a"), 1))
                .metadata()
                .unwrap()
                .len()
                <= BODY_BYTES_MAX + HEADER_BYTES as u64
        );
        assert_eq!(
            host.read(Subject::Vm(name("a"), 1), Some(10_000)),
            Vec::from_iter((40_000..50_000).map(line))
        );
    }
}
