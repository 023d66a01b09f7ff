//! One ublk queue: fetches requests from the driver and commits their results.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::fs::FileExt as _;
use std::sync::{Arc, Mutex};

use rustix::event::{EventfdFlags, eventfd};

use super::driver::{self, DEPTH, Event, Requests};
use crate::link::{Asker, Failed, Link, Order, lock};
use crate::wire::{Command, Request};

/// `-EIO` and `-EOPNOTSUPP`.
const IO_ERROR: i32 = -5;
const NOT_SUPPORTED: i32 = -95;

/// The state of one queue thread.
#[derive(Debug)]
pub(super) struct Queue {
    number: u16,
    file: Arc<File>,
    requests: Requests,
    done: Arc<Done>,
    link: Arc<Link<Asked>>,
}

/// Results for the queue thread, which alone may commit them. The eventfd `bell` wakes it.
#[derive(Debug)]
struct Done {
    results: Mutex<Vec<(u16, i32)>>,
    bell: OwnedFd,
}

/// An in-flight kernel request.
#[derive(Debug)]
pub(super) struct Asked {
    tag: u16,
    data_at: u64,
    request: Request,
    file: Arc<File>,
    done: Arc<Done>,
}

impl Queue {
    pub(super) fn new(number: u16, file: Arc<File>, link: Arc<Link<Asked>>) -> io::Result<Self> {
        let done = Done {
            results: Mutex::default(),
            bell: eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?,
        };
        Ok(Self {
            number,
            requests: Requests::new(number, Arc::clone(&file))?,
            file,
            done: Arc::new(done),
            link,
        })
    }

    /// Runs until the device is stopped.
    pub(super) fn run(mut self) -> io::Result<()> {
        (0..DEPTH).for_each(|tag| self.requests.fetch(tag));
        self.requests.listen(self.done.bell.as_fd());
        let (mut tags, mut events) = (DEPTH, Vec::new());
        while tags > 0 {
            self.requests.wait(&mut events)?;
            let mut orders = Vec::new();
            for event in events.drain(..) {
                match event {
                    Event::Request(tag) => orders.extend(self.order(tag)),
                    Event::Gone(_) => tags -= 1,
                    Event::Bell => {
                        // Reset the eventfd before taking results, so that later ones signal it again.
                        rustix::io::read(&self.done.bell, &mut [0; 8])?;
                        self.requests.listen(self.done.bell.as_fd());
                    }
                }
            }
            let noted = self.link.note(orders);
            if !noted.is_empty() {
                self.link.submit(&noted);
            }
            for (tag, result) in std::mem::take(&mut *lock(&self.done.results)) {
                self.requests.commit(tag, result);
            }
        }
        Ok(())
    }

    fn order(&mut self, tag: u16) -> Option<Order<Asked>> {
        let Some(request) = self.requests.request(tag) else {
            self.requests.commit(tag, NOT_SUPPORTED);
            return None;
        };
        let asker = Asked {
            tag,
            data_at: driver::data_at(self.number, tag),
            request,
            file: Arc::clone(&self.file),
            done: Arc::clone(&self.done),
        };
        Some(Order {
            queue: self.number,
            request,
            asker,
        })
    }
}

impl Asked {
    fn result(&self, done: Result<&[u8], Failed>) -> i32 {
        let put = done.map(|data| self.file.write_all_at(data, self.data_at));
        match (put, self.request.command) {
            (Ok(Ok(())), Command::Read | Command::Write) => {
                i32::try_from(self.request.len).expect("1 MiB at most")
            }
            (Ok(Ok(())), _) => 0,
            (Ok(Err(_)) | Err(Failed), _) => IO_ERROR,
        }
    }
}

impl Asker for Asked {
    fn payload(&self, len: u32, into: &mut Vec<u8>) -> io::Result<()> {
        let from = into.len();
        into.resize(from + len as usize, 0);
        self.file.read_exact_at(&mut into[from..], self.data_at)
    }

    fn answer(&self, done: Result<&[u8], Failed>) {
        let result = self.result(done);
        lock(&self.done.results).push((self.tag, result));
        // The counter cannot overflow: each write adds one.
        rustix::io::write(&self.done.bell, &1_u64.to_le_bytes()).ok();
    }
}
