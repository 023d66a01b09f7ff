//! Recognizes a guest that has halted while its QEMU keeps running, by the last line on its console.

use std::path::Path;
use std::time::Duration;

use super::{log, process};

/// The console must have been silent for this long. A guest that reboots after a panic is not halted.
const SILENCE_MIN: Duration = Duration::from_secs(3);
const TAIL_BYTES: u64 = 1024;
const CAUSE_CHARS_MAX: usize = 200;

pub(super) fn find(directory: &Path, console_log: &Path) -> Option<String> {
    let modified = |path: &Path| std::fs::metadata(path).and_then(|it| it.modified()).ok();
    let written = modified(console_log)?;
    // The log also holds the output of earlier boots.
    if written < modified(&directory.join(process::FILE))? || written.elapsed().ok()? < SILENCE_MIN
    {
        return None;
    }
    cause(&String::from_utf8_lossy(
        &log::end(console_log, TAIL_BYTES).ok()?,
    ))
}

fn cause(console: &str) -> Option<String> {
    let line = console.trim_end().lines().next_back()?;
    if line.contains("No bootable device") {
        return Some("the firmware found no bootable disk; create the VM with a bootable `--image` or with `--kernel`".to_owned());
    }
    let (_, panic) = line.split_once("---[ end Kernel panic - not syncing: ")?;
    // The guest controls this text, and it ends up on operators' terminals.
    let panic = panic
        .trim_end_matches(" ]---")
        .chars()
        .filter(|it| !it.is_control());
    let panic: String = panic.take(CAUSE_CHARS_MAX).collect();
    Some(format!(
        "the guest kernel panicked ({panic}); see `blixard vm log`"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_failure_on_the_last_line_counts() {
        let panic = "[ 1.2] ---[ end Kernel panic - not syncing: No \x1binit ]---\r\n";
        assert!(cause(panic).expect("a panic").contains("(No init)"));
        assert!(
            cause("Boot failed\r\nNo bootable device.\r\n")
                .expect("no disk")
                .contains("--kernel")
        );
        assert_eq!(cause(&format!("{panic}/ # ")), None);
        assert_eq!(cause(""), None);
    }
}
