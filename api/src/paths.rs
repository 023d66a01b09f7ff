//! Paths as users write them: with a leading `~`, or too long for a Unix socket address.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};

/// The API socket in a node's data directory. It grants full access, so the directory is private to its owner.
pub const SOCKET: &str = "blixard.sock";

/// The kernel's limit for the path in a Unix socket address.
pub const SOCKET_PATH_BYTES_MAX: usize = 107;

/// Replaces a leading `~` by the home directory.
pub fn expand_home(path: &Path) -> Result<PathBuf, String> {
    if !path.as_os_str().as_encoded_bytes().starts_with(b"~") {
        return Ok(path.to_owned());
    }
    match (path.strip_prefix("~"), std::env::home_dir()) {
        (Ok(rest), Some(home)) => Ok(home.join(rest)),
        _ => Err(format!(
            "cannot expand `~` in {}; write an absolute path",
            path.display()
        )),
    }
}

/// Expands `~` in a node's data directory. Fails if an earlier version left the node's data in a directory named `~`.
pub fn data_dir(path: &Path) -> Result<PathBuf, String> {
    let expanded = expand_home(path)?;
    let bases = [
        std::env::current_dir().ok(),
        std::env::home_dir(),
        Some("/".into()),
    ];
    let mut literal = bases.into_iter().flatten().map(|base| base.join(path));
    match literal.find(|it| expanded != path && it.join("raft.redb").exists()) {
        Some(old) => Err(format!(
            "an earlier version did not expand `~` and left this node's data in {0}; set the data directory to \"{0}\"",
            old.display()
        )),
        None => Ok(expanded),
    }
}

/// A path to a Unix socket that fits into a socket address. It is valid while this value lives.
#[derive(Debug)]
pub struct SocketPath {
    path: PathBuf,
    _directory: Option<File>,
}

impl SocketPath {
    /// Reaches a long path through an open descriptor of its directory.
    pub fn new(path: &Path) -> io::Result<Self> {
        let is_long = path.as_os_str().len() > SOCKET_PATH_BYTES_MAX;
        let Some((directory, name)) = path.parent().zip(path.file_name()).filter(|_| is_long)
        else {
            return Ok(Self {
                path: path.to_owned(),
                _directory: None,
            });
        };
        let directory = File::open(directory)?;
        let path = Path::new(&format!("/proc/self/fd/{}", directory.as_raw_fd())).join(name);
        Ok(Self {
            path,
            _directory: Some(directory),
        })
    }
}

impl AsRef<Path> for SocketPath {
    fn as_ref(&self) -> &Path {
        &self.path
    }
}

/// Connects to a Unix socket at a path of any length.
pub async fn connect(path: &Path) -> io::Result<tokio::net::UnixStream> {
    tokio::net::UnixStream::connect(&SocketPath::new(path)?).await
}

/// Finds an executable the way a shell does.
pub fn find_program(name: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path)
        .map(|it| it.join(name))
        .find(|it| it.is_file())
        .and_then(|it| std::path::absolute(it).ok())
}
