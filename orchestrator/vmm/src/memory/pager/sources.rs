//! A pager's connections to GlideFS. The volume of any of its users can serve any page.

#![expect(
    clippy::disallowed_types,
    clippy::disallowed_methods,
    reason = "a pager uses plain threads"
)]

use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use glidefs_doors::stream::Reader;

use super::{Image, USERS};

const RETRY_INTERVAL: Duration = Duration::from_millis(100);

pub(super) struct Sources {
    pub(super) image: Image,
    pub(super) directory: PathBuf,
    idle: Mutex<Vec<(String, Reader)>>,
    is_failing: AtomicBool,
}

impl Sources {
    pub(super) fn new(image: Image, directory: PathBuf) -> Self {
        Self {
            image,
            directory,
            idle: Mutex::default(),
            is_failing: AtomicBool::new(false),
        }
    }

    /// The exports of the VMs that may still map the file.
    pub(super) fn users(&self) -> io::Result<Vec<String>> {
        let entries = match std::fs::read_dir(self.directory.join(USERS)) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries?.collect::<io::Result<Vec<_>>>()?,
        };
        Ok(entries
            .iter()
            .filter(|it| it.path().try_exists().unwrap_or(true))
            .map(|it| it.file_name().to_string_lossy().into_owned())
            .collect())
    }

    /// An open connection would keep the volume of a former user from being collected.
    pub(super) fn close_others(&self, users: &[String]) {
        lock(&self.idle).retain(|it| users.contains(&it.0));
    }

    /// Opens connections to a lasting user until `count` are idle, because each waits for the store.
    pub(super) fn connect_ahead(&self, count: usize) {
        if !self
            .users()
            .is_ok_and(|all| all.iter().any(|it| is_lasting(it)))
        {
            return;
        }
        let missing = count.saturating_sub(
            lock(&self.idle)
                .iter()
                .filter(|it| is_lasting(&it.0))
                .count(),
        );
        std::thread::scope(|scope| {
            for _ in 0..missing {
                scope.spawn(|| {
                    let connection = self.connect(0);
                    lock(&self.idle).extend(connection);
                });
            }
        });
    }

    pub(super) fn read(&self, at: u64, len: u32) -> Vec<u8> {
        self.retry(|it| it.read(at, len).map(<[u8]>::to_vec))
    }

    /// Returns only when the request has succeeded.
    pub(super) fn retry<T>(&self, request: impl Fn(&mut Reader) -> io::Result<T>) -> T {
        let mut attempt = 0_usize;
        loop {
            let idle = lock(&self.idle).pop();
            match idle
                .map_or_else(|| self.connect(attempt), Ok)
                .and_then(|mut it| Ok((request(&mut it.1)?, it)))
            {
                Ok((response, connection)) => {
                    self.is_failing.store(false, Ordering::Relaxed);
                    lock(&self.idle).push(connection);
                    return response;
                }
                Err(error) if !self.is_failing.swap(true, Ordering::Relaxed) => {
                    tracing::warn!(%error, "guests wait for their memory until GlideFS and the store respond");
                }
                Err(_) => std::thread::sleep(RETRY_INTERVAL),
            }
            attempt = attempt.wrapping_add(1);
        }
    }

    fn connect(&self, attempt: usize) -> io::Result<(String, Reader)> {
        let mut users = self.users()?;
        users.sort_by_key(|it| !is_lasting(it));
        let export = users.swap_remove(
            attempt
                .checked_rem(users.len())
                .ok_or(ErrorKind::NotFound)?,
        );
        let source = if is_lasting(&export) {
            export.clone()
        } else {
            format!("{export}@{}", self.image.name)
        };
        self.image.open(source).map(|it| (export, it))
    }
}

fn is_lasting(user: &str) -> bool {
    user.contains('@')
}

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
