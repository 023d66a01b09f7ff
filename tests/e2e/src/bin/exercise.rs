//! Changes a file at random, and holds it against a model after each look: `exercise /mnt/file --changes 3000`. For
//! filesystems in guests; the idea is that of `fsx` (Apple, 1991), without its maps of memory.

use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use clap::Parser;
use rustix::fs::FallocateFlags;
use test_harness::pages::Filler;

/// The file is never longer.
const BYTES_MAX: u64 = 2 << 20;
const CHANGE_BYTES_MAX: u64 = 96 << 10;

/// Changes a file at random, and holds it against a model.
#[derive(Debug, Parser)]
struct Arguments {
    /// Is made, and must not be there.
    file: PathBuf,
    #[arg(long, default_value_t = 3000)]
    changes: u32,
    #[arg(long, default_value_t = 1)]
    seed: u64,
}

#[expect(clippy::disallowed_types, reason = "a tool in a guest, on real files")]
type RealFile = std::fs::File;

struct Exercise {
    path: PathBuf,
    file: RealFile,
    /// What the file must hold.
    model: Vec<u8>,
    filler: Filler,
}

fn main() -> Result<()> {
    let arguments = Arguments::parse();
    let mut exercise = Exercise {
        file: RealFile::options()
            .read(true)
            .write(true)
            .create_new(true)
            .open(&arguments.file)?,
        path: arguments.file,
        model: Vec::new(),
        filler: Filler::new(arguments.seed),
    };
    for change in 0..arguments.changes {
        let done = exercise.step();
        done.with_context(|| format!("change {change} of seed {}", arguments.seed))?;
    }
    exercise.file.sync_all()?;
    exercise.look(0, BYTES_MAX)?;
    println!("{} changes", arguments.changes);
    Ok(())
}

impl Exercise {
    fn step(&mut self) -> Result<()> {
        let at = self.filler.below(BYTES_MAX);
        let len = (1 + self.filler.below(CHANGE_BYTES_MAX)).min(BYTES_MAX - at);
        match self.filler.below(16) {
            0..=5 => self.write(at, len),
            6..=11 => self.look(at, len),
            12 => self.resize(at),
            13 => self.punch(at, len),
            14 => Ok(self.file.sync_data()?),
            _ => self.reopen(),
        }
    }

    fn write(&mut self, at: u64, len: u64) -> Result<()> {
        let bytes: Vec<u8> = std::iter::repeat_with(|| self.filler.next_word().to_le_bytes())
            .flatten()
            .take(usize::try_from(len)?)
            .collect();
        let start = usize::try_from(at)?;
        if self.model.len() < start + bytes.len() {
            self.model.resize(start + bytes.len(), 0);
        }
        self.model[start..start + bytes.len()].copy_from_slice(&bytes);
        Ok(self.file.write_all_at(&bytes, at)?)
    }

    fn look(&self, at: u64, len: u64) -> Result<()> {
        let size = self.file.metadata()?.len();
        let expected = self.model.len();
        ensure!(
            size == expected as u64,
            "{size} bytes instead of {expected}"
        );
        let from = usize::try_from(at)?.min(expected);
        let meant = &self.model[from..expected.min(from + usize::try_from(len)?)];
        let mut found = vec![0; meant.len()];
        self.file.read_exact_at(&mut found, from as u64)?;
        let differs = meant.iter().zip(&found).position(|(a, b)| a != b);
        ensure!(
            differs.is_none(),
            "byte {} is another",
            from + differs.unwrap_or(0)
        );
        Ok(())
    }

    fn resize(&mut self, to: u64) -> Result<()> {
        self.model.resize(usize::try_from(to)?, 0);
        Ok(self.file.set_len(to)?)
    }

    fn punch(&mut self, at: u64, len: u64) -> Result<()> {
        let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        rustix::fs::fallocate(&self.file, flags, at, len)?;
        let end = self.model.len();
        let (from, to) = (usize::try_from(at)?, usize::try_from(at + len)?);
        self.model[from.min(end)..to.min(end)].fill(0);
        Ok(())
    }

    fn reopen(&mut self) -> Result<()> {
        self.file = RealFile::options()
            .read(true)
            .write(true)
            .open(&self.path)?;
        Ok(())
    }
}
