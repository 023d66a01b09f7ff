//! Attaches this terminal to a VM's serial console.

use std::io::{IsTerminal as _, Read};

use blixard_api::model::Name;
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use rustix::termios::{OptionalActions, Termios, tcgetattr, tcsetattr};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::mpsc;

use crate::{Ended, Failure, output};

/// Ctrl-], as in telnet.
const LEAVE: u8 = 0x1d;
const BYTES: usize = blixard_guest::protocol::DATA_BYTES_MAX;
/// Maximum chunks of input waiting to be sent.
const PIECES_MAX: usize = 16;

/// Relays the console until the user detaches or the VM closes the connection.
pub(crate) async fn talk(line: TokioIo<Upgraded>, name: &Name) -> Ended {
    let stdin = std::io::stdin();
    let raw = stdin.is_terminal().then(Raw::set).transpose();
    let raw = raw.map_err(|error| Failure::unusable(format!("terminal error: {error}")))?;
    if raw.is_some() {
        output::notice(&format!("Connected to {name}. Ctrl-] detaches.\r"));
    }
    let (mut from, mut to) = tokio::io::split(line);
    let mut typed = chunks(stdin);
    let send = async {
        while let Some(Ok(piece)) = typed.recv().await {
            let end = piece.iter().position(|it| raw.is_some() && *it == LEAVE);
            let sent = &piece[..end.unwrap_or(piece.len())];
            if to.write_all(sent).await.is_err() || to.flush().await.is_err() || end.is_some() {
                return;
            }
        }
        // Keep printing output after a script's input has ended.
        std::future::pending::<()>().await;
    };
    let hear = async {
        let mut bytes = vec![0; BYTES];
        while let Ok(count @ 1..) = from.read(&mut bytes).await {
            output::bytes(&bytes[..count]);
        }
    };
    tokio::select! {
        () = send => {}
        () = hear => {}
    }
    drop(raw);
    Ok(())
}

/// Reads on a thread that ends with the process, because a read from a terminal cannot be cancelled.
pub(crate) fn chunks(
    mut source: impl Read + Send + 'static,
) -> mpsc::Receiver<std::io::Result<Vec<u8>>> {
    let (sender, typed) = mpsc::channel(PIECES_MAX);
    let read = move || {
        let mut bytes = [0; BYTES];
        while let read @ (Ok(1..) | Err(_)) = source.read(&mut bytes) {
            let has_failed = read.is_err();
            if sender
                .blocking_send(read.map(|count| bytes[..count].to_vec()))
                .is_err()
                || has_failed
            {
                return;
            }
        }
    };
    let started = std::thread::Builder::new()
        .name("typing".to_owned())
        .spawn(read);
    started.expect("the system gives a thread");
    typed
}

/// Keeps the terminal in raw mode until dropped, so that every key goes to the VM.
pub(crate) struct Raw {
    before: Termios,
}

impl Raw {
    pub(crate) fn set() -> rustix::io::Result<Self> {
        let before = tcgetattr(std::io::stdin())?;
        let mut raw = before.clone();
        raw.make_raw();
        tcsetattr(std::io::stdin(), OptionalActions::Now, &raw)?;
        Ok(Self { before })
    }
}

impl Drop for Raw {
    fn drop(&mut self) {
        tcsetattr(std::io::stdin(), OptionalActions::Now, &self.before).ok();
    }
}
