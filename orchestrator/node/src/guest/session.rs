//! One request to a guest agent, with flow control in both directions.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use blixard_api::client::Stream;
use blixard_api::guest;
use blixard_guest::protocol::{DATA_BYTES_MAX, Frame, Message};
use futures_util::future::OptionFuture;
use tokio::io::{AsyncBufRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::sync::{Semaphore, mpsc};
use tokio::time::timeout;

/// While the guest accepts no input, only a write reveals that the client has gone.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);
const CLOSE_WAIT_MAX: Duration = Duration::from_secs(60);

/// Dropping it ends the request in the guest.
#[derive(Debug)]
pub struct Session {
    pub sender: Sender,
    pub receiver: Receiver,
}

#[derive(Clone, Debug)]
pub struct Sender {
    pub(super) id: u64,
    pub(super) outbox: mpsc::Sender<Frame>,
    pub(super) window: Arc<Semaphore>,
    /// Serializes the sends of low-priority sessions, so that other sessions go first.
    pub(super) turn: Option<Arc<Semaphore>>,
}

#[derive(Debug)]
pub struct Receiver {
    pub(super) sender: Sender,
    pub(super) messages: mpsc::Receiver<Message>,
}

impl Sender {
    /// Sends the whole input of a session.
    pub(crate) async fn send_all(&self, mut input: impl io::Read) -> io::Result<()> {
        let mut buffer = vec![0; DATA_BYTES_MAX];
        while let len @ 1.. = input.read(&mut buffer)? {
            self.send(Message::Data(buffer[..len].to_vec())).await?;
        }
        self.send(Message::Eof).await
    }

    pub async fn send(&self, message: Message) -> io::Result<()> {
        if matches!(message, Message::Data(_)) {
            self.window
                .acquire()
                .await
                .map_err(|_closed| disconnected())?
                .forget();
        }
        let _turn = OptionFuture::from(self.turn.as_ref().map(|it| it.acquire())).await;
        self.outbox
            .send(Frame {
                session: self.id,
                message,
            })
            .await
            .map_err(|_closed| disconnected())
    }
}

impl Receiver {
    /// Returns a failure in the guest as an error.
    pub async fn next(&mut self) -> io::Result<Message> {
        let message = self.messages.recv().await;
        self.accept(message).await
    }

    async fn accept(&self, message: Option<Message>) -> io::Result<Message> {
        match &message {
            Some(Message::Failed(why)) => return Err(io::Error::other(guest::printable(why))),
            Some(Message::Data(_) | Message::Stderr(_)) => {
                drop(self.sender.send(Message::Ack).await);
            }
            _ => {}
        }
        message.ok_or_else(disconnected)
    }
}

impl Drop for Receiver {
    fn drop(&mut self) {
        let sender = self.sender.clone();
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime
                .spawn(async move { timeout(CLOSE_WAIT_MAX, sender.send(Message::Close)).await });
        }
    }
}

impl Session {
    /// Ends the input, discards the output and waits for the request to finish.
    pub async fn exit_code(&mut self) -> io::Result<u8> {
        self.sender.send(Message::Eof).await?;
        loop {
            if let Message::Exit(code) = self.receiver.next().await? {
                return Ok(code);
            }
        }
    }

    /// Passes frames between the session and an API client, until either ends.
    pub async fn relay(
        mut self,
        input: &mut (impl AsyncBufRead + Unpin),
        output: &mut (impl AsyncWrite + Unpin),
    ) -> io::Result<()> {
        let to_guest = async {
            loop {
                if let message @ (Message::Data(_)
                | Message::Eof
                | Message::Resize(_)
                | Message::Exit(_)) = guest::read(input).await?.message
                {
                    // The other direction reports why the session ended.
                    self.sender.send(message).await.ok();
                }
            }
        };
        let to_client = async {
            loop {
                let received = timeout(HEARTBEAT_INTERVAL, self.receiver.messages.recv()).await;
                match self
                    .receiver
                    .accept(received.unwrap_or(Some(Message::Ack)))
                    .await?
                {
                    last @ Message::Exit(_) => return guest::write(output, last).await,
                    message => guest::write(output, message).await?,
                }
            }
        };
        tokio::select! { ended = to_guest => ended, ended = to_client => ended }
    }

    /// The session's data as a byte stream.
    pub fn into_stream(self) -> Stream {
        let (ours, theirs) = tokio::io::duplex(DATA_BYTES_MAX);
        tokio::spawn(self.copy_bytes(ours));
        Box::new(theirs)
    }

    async fn copy_bytes(mut self, stream: tokio::io::DuplexStream) -> io::Result<()> {
        let (mut input, mut output) = tokio::io::split(stream);
        let to_guest = async {
            let mut buffer = vec![0; DATA_BYTES_MAX];
            while let len @ 1.. = input.read(&mut buffer).await? {
                self.sender
                    .send(Message::Data(buffer[..len].to_vec()))
                    .await?;
            }
            self.sender.send(Message::Eof).await
        };
        let from_guest = async {
            let mut is_open = true;
            loop {
                match timeout(HEARTBEAT_INTERVAL, self.receiver.messages.recv()).await {
                    // An empty write fails once the other end is dropped.
                    Err(_) if is_open => drop(output.write(&[]).await?),
                    Err(_) => {}
                    Ok(message) => match self.receiver.accept(message).await? {
                        Message::Data(data) => output.write_all(&data).await?,
                        Message::Eof => is_open = output.shutdown().await.is_err(),
                        _ => return Ok(()),
                    },
                }
            }
        };
        tokio::select! { Err(error) = to_guest => Err(error), ended = from_guest => ended }
    }
}

fn disconnected() -> io::Error {
    io::Error::other("lost the connection to the guest agent; the VM may have stopped or migrated")
}
