//! Freezes the guest's filesystems for a snapshot. They thaw when the session ends for any reason.

use std::fs::{self, File};
use std::io;
use std::sync::Mutex;
use std::time::Duration;

use blixard_guest::protocol::Message;

use crate::session::{Input, Session, lock};
use crate::{about, kernel};

/// A hung host must not block the guest's writes for longer.
const FROZEN_MAX: Duration = Duration::from_secs(30);

/// A second freeze waits, because the first one's thaw would end it.
static EXCLUSIVE: Mutex<()> = Mutex::new(());

struct Frozen(Vec<File>);

impl Drop for Frozen {
    fn drop(&mut self) {
        for mount in self.0.iter().rev() {
            kernel::thaw(mount).ok();
        }
    }
}

pub(crate) fn run(input: &Input, session: &Session) -> io::Result<()> {
    let _exclusive = lock(&EXCLUSIVE);
    let mut frozen = Frozen(Vec::new());
    // Newest first: a filesystem on a loop device must be able to write to the one below.
    for line in String::from_utf8_lossy(&fs::read("/proc/mounts")?)
        .lines()
        .rev()
        .filter(|it| it.starts_with("/dev/"))
    {
        let path = line
            .split(' ')
            .nth(1)
            .unwrap_or_default()
            .replace("\\040", " ");
        let mount = File::open(&path).map_err(about(&path))?;
        match kernel::freeze(&mount) {
            Ok(()) => frozen.0.push(mount),
            // A second mount of a frozen filesystem, or a filesystem such as FAT that cannot freeze.
            Err(error) if matches!(error.raw_os_error(), Some(libc::EBUSY | libc::EOPNOTSUPP)) => {}
            Err(error) => return Err(about(&path)(error)),
        }
    }
    session.send(Message::Opened)?;
    match input.ends_within(FROZEN_MAX) {
        true => Ok(()),
        false => Err(io::Error::other("the filesystems thawed after 30 s")),
    }
}
