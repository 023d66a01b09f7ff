//! Keeps the logs of a test's daemons, and fails the test if one of them panicked.
#![expect(clippy::disallowed_methods, reason = "logs are real files")]

use std::path::{Path, PathBuf};
use std::{env, fs, io, thread};

/// Copies the `*.log` files under the directory to `test-logs` in the target directory, and prints where.
///
/// A test that returns an error has dropped its daemons before the error is known, so this keeps every test's logs.
///
/// # Panics
/// If a log reports a panic.
pub(crate) fn keep_and_check(directory: &Path) {
    let (kept, mut panics) = (destination(directory), Vec::new());
    for path in find(directory) {
        let log = fs::read(&path).unwrap_or_default();
        let text = String::from_utf8_lossy(&log);
        let reports = text.lines().filter(|line| {
            line.contains("panicked at ") || line.contains("has overflowed its stack")
        });
        panics.extend(reports.map(|line| format!("{}: {line}", path.display())));
        if let (Some(kept), Ok(name)) = (&kept, path.strip_prefix(directory))
            && let Err(error) = write(&kept.join(name), &log)
        {
            eprintln!("Cannot keep {}: {error}", path.display());
        }
    }
    if let Some(kept) = kept {
        eprintln!("The logs are in {}", kept.display());
    }
    // A second panic would abort all tests of this process.
    assert!(
        panics.is_empty() || thread::panicking(),
        "a daemon panicked: {panics:#?}"
    );
}

/// `None` unless this is a test program.
fn destination(directory: &Path) -> Option<PathBuf> {
    let program = env::current_exe().ok()?;
    let name = directory.to_string_lossy().replace('/', "-");
    Some(
        crate::server::profile_of_test(&program)?
            .with_file_name("test-logs")
            .join(name.trim_start_matches('-')),
    )
}

fn find(directory: &Path) -> Vec<PathBuf> {
    let mut logs = Vec::new();
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        let path = entry.path();
        if entry.file_type().is_ok_and(|it| it.is_dir()) {
            logs.extend(find(&path));
        } else if path.extension().is_some_and(|it| it == "log") {
            logs.push(path);
        }
    }
    logs
}

fn write(path: &Path, log: &[u8]) -> io::Result<()> {
    fs::create_dir_all(path.with_file_name(""))?;
    fs::write(path, log)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_panic_in_a_log_fails_the_test_and_the_log_is_kept() {
        let directory = tempfile::tempdir().unwrap();
        let (directory, name) = (directory.path(), "node-0/guard.log");
        write(&directory.join(name), b"started\n").unwrap();
        keep_and_check(directory);

        let log = b"\xff\nthread 'main' (7) panicked at src/a.rs:1:1:\n";
        write(&directory.join(name), log).unwrap();
        let failure = std::panic::catch_unwind(|| keep_and_check(directory)).unwrap_err();
        assert!(failure.downcast_ref::<String>().unwrap().contains(name));
        assert_eq!(
            fs::read(destination(directory).unwrap().join(name)).unwrap(),
            log
        );
    }
}
