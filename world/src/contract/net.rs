//! Conformance suite for sockets.

use std::cell::Cell;
use std::future::poll_fn;
use std::io::{ErrorKind, IoSlice};
use std::pin::pin;
use std::rc::Rc;
use std::task::Poll;

use crate::sync::oneshot;
use crate::{Address, Listener, Peer, Stream, World};

/// More than any pair of socket buffers holds.
const FLOOD_BYTES: usize = 64 << 20;
const PIECE_BYTES: usize = 1 << 20;

/// Connections are ordered and full-duplex, and close on request. `address` must be free, and a TCP port may be 0.
pub async fn net<W: World>(world: W, address: &Address) {
    let listener = world.listen(address).await.expect("the address is free");
    let bound = listener.address();
    if let Address::Tcp(addr) = &bound {
        assert_ne!(addr.port(), 0, "the port that was chosen is told");
    }
    let second = world.listen(&bound).await;
    let error = second.expect_err("the address is taken");
    assert_eq!(error.kind(), ErrorKind::AddrInUse);

    Box::pin(bytes_and_ends(&world, &listener)).await;
    Box::pin(waits_without_a_buffer(&world, &listener)).await;
    Box::pin(reads_over(&world, &listener)).await;
    Box::pin(long_parts(&world, &listener)).await;
    Box::pin(left_behind(&world, &listener)).await;
    Box::pin(slow_reader(&world, &listener)).await;
    Box::pin(answers_unread(&world, &listener)).await;
    Box::pin(both_directions(&world, &listener)).await;
    Box::pin(shutdown_wakes(&world, &listener)).await;
    Box::pin(many(&world, &listener)).await;
    Box::pin(goes_over(&world, &listener)).await;

    drop(listener);
    let refused = world.connect(&bound).await;
    assert!(refused.is_err(), "nobody listens any more");
    let again = world.listen(&bound).await;
    drop(again.expect("the address is free again"));
}

/// Returns the client and server ends of a new connection.
async fn pair<W: World>(world: &W, listener: &W::Listener) -> (W::Stream, W::Stream) {
    let address = listener.address();
    let both = futures_util::future::join(world.connect(&address), listener.accept()).await;
    (both.0.expect("connected"), both.1.expect("accepted"))
}

async fn send<S: Stream>(stream: &S, bytes: &[u8]) {
    let sent = stream.write_all(&mut [IoSlice::new(bytes)]).await;
    sent.expect("sent");
}

async fn receive<S: Stream>(stream: &S, len: usize) -> Vec<u8> {
    let mut got = Vec::with_capacity(len);
    while got.len() < len {
        let count = stream.read(&mut got).await.expect("received");
        assert_ne!(count, 0, "the peer closed after {} bytes", got.len());
    }
    got
}

/// Data that does not fit remains for the next read, and the rest of the buffer is untouched.
async fn reads_over<W: World>(world: &W, listener: &W::Listener) {
    let (client, server) = pair(world, listener).await;
    send(&client, b"abcde").await;
    for (wanted, len) in [(b"abc", 3), (b"de.", 2)] {
        let mut room = *b"...";
        fill(&server, &mut room, len).await;
        assert_eq!(&room, wanted);
    }
}

/// Transfers that are large enough for a shard to split them (see [`crate::steps`]).
async fn long_parts<W: World>(world: &W, listener: &W::Listener) {
    let (client, server) = pair(world, listener).await;
    let bytes: Vec<u8> = (0..=250).cycle().take(5 * PIECE_BYTES).collect();
    let ends = [0, 20, 2 * PIECE_BYTES, 2 * PIECE_BYTES + 1, bytes.len()];
    let parts = ends.windows(2).map(|it| IoSlice::new(&bytes[it[0]..it[1]]));
    let mut parts: Vec<IoSlice<'_>> = parts.collect();
    let mut room = vec![0; bytes.len()];
    let reading = fill(&server, &mut room, bytes.len());
    let (sent, ()) = futures_util::future::join(client.write_all(&mut parts), reading).await;
    sent.expect("sent");
    assert!(room == bytes, "other bytes have come");
}

/// Reads into `room` until `len` bytes have arrived.
async fn fill<S: Stream>(stream: &S, room: &mut [u8], len: usize) {
    let mut filled = 0;
    while filled < len {
        let read = stream.read_now_over(&mut room[filled..]).await;
        match read.expect("received") {
            Some(0) => panic!("the peer is still there"),
            Some(count) => filled += count,
            None => stream.readable().await.expect("waited"),
        }
    }
    assert_eq!(filled, len);
}

/// The server keeps receiving from a client that does not read its responses. Either side detects the other's close.
async fn answers_unread<W: World>(world: &W, listener: &W::Listener) {
    let asked: Vec<u8> = (0..100).collect();
    for client_leaves in [true, false] {
        let (client, server) = pair(world, listener).await;
        let mut heard = Vec::with_capacity(2 * asked.len());
        for byte in &asked {
            send(&client, &[*byte]).await;
            assert_eq!(server.read(&mut heard).await.expect("received"), 1);
            send(&server, &[*byte]).await;
        }
        assert_eq!(heard, asked);
        assert_eq!(receive(&client, asked.len()).await, asked);
        let (leaves, stays) = if client_leaves {
            (client, server)
        } else {
            (server, client)
        };
        drop(leaves);
        assert!(matches!(stays.read(&mut heard).await, Ok(0) | Err(_)));
    }
}

/// Hands a connection over to another shard, which here is the same one.
async fn goes_over<W: World>(world: &W, listener: &W::Listener) {
    let (client, server) = pair(world, listener).await;
    send(&client, b"before").await;
    assert_eq!(receive(&server, 3).await, b"bef");
    {
        // A cancelled wait must not close the connection.
        let waiting = pin!(client.readable());
        let now = pin!(world.yield_now());
        futures_util::future::select(waiting, now).await;
    }
    let peer = server.peer();
    let server = world.take_up(server.let_go().expect("let go"));
    let server = server.expect("taken up");
    assert_eq!(server.peer(), peer);
    assert_eq!(receive(&server, 3).await, b"ore");
    send(&server, b"behind").await;
    assert_eq!(receive(&client, 6).await, b"behind");
    drop(server);
    let ended = client.read(&mut Vec::with_capacity(1)).await;
    assert!(
        matches!(ended, Ok(0) | Err(_)),
        "it is closed once it is dropped there"
    );
}

async fn bytes_and_ends<W: World>(world: &W, listener: &W::Listener) {
    let (client, server) = pair(world, listener).await;
    for stream in [&client, &server] {
        let fits = matches!(
            (stream.peer(), listener.address()),
            (Peer::Process { .. }, Address::Unix(_)) | (Peer::Host(_), Address::Tcp(_))
        );
        assert!(fits, "{:?} at {:?}", stream.peer(), listener.address());
    }
    // Parts are sent in order, including empty parts and more than fit in one system call.
    let parts: Vec<Vec<u8>> = (0..=255)
        .cycle()
        .zip(0..3000)
        .map(|(byte, number)| vec![byte; number % 7])
        .collect();
    let mut slices: Vec<_> = parts.iter().map(|part| IoSlice::new(part)).collect();
    client.write_all(&mut slices).await.expect("sent");
    client.write_all(&mut []).await.expect("nothing to send");
    let mut empty = [IoSlice::new(b""), IoSlice::new(b"")];
    client.write_all(&mut empty).await.expect("nothing to send");
    let all = parts.concat();
    assert_eq!(receive(&server, all.len()).await, all);

    // A read appends, and uses only the spare capacity.
    send(&server, b"abcdef").await;
    let mut got = Vec::with_capacity(16);
    got.extend_from_slice(b"0123456789abc");
    let room = got.capacity() - got.len();
    let count = client.read(&mut got).await.expect("received");
    assert!(count >= 1 && count <= room, "{count} bytes into {room}");
    assert!(got.starts_with(b"0123456789abca"));
    assert_eq!(receive(&client, 6 - count).await, b"abcdef"[count..]);

    // Data sent before a close arrives before EOF.
    send(&client, b"last words").await;
    drop(client);
    assert_eq!(receive(&server, 10).await, b"last words");
    let mut rest = Vec::with_capacity(10);
    assert_eq!(
        server.read(&mut rest).await.expect("the end is no error"),
        0
    );
    assert!(rest.is_empty());
}

/// `readable` reports both data and EOF, and misses neither.
async fn waits_without_a_buffer<W: World>(world: &W, listener: &W::Listener) {
    let (client, server) = pair(world, listener).await;
    let mut got = Vec::with_capacity(64);
    for round in 0..20_u8 {
        let early = server.read_now(&mut got).await.expect("it is open");
        assert_eq!(early, None, "nothing was sent");
        {
            // A cancelled wait.
            let mut waiting = pin!(server.readable());
            let look = poll_fn(|cx| Poll::Ready(waiting.as_mut().poll(cx).is_pending()));
            assert!(look.await, "nothing was sent");
        }
        let (heard, told) = oneshot::channel();
        let both = futures_util::future::join(
            async {
                server.readable().await.expect("it is open");
                heard.send(()).expect("the other half waits");
            },
            async {
                send(&client, &[round; 3]).await;
                told.await.expect("it hears of the bytes");
            },
        );
        both.await;
        got.clear();
        while got.len() < 3 {
            // Readiness is level-triggered.
            server.readable().await.expect("it is open");
            let count = server.read_now(&mut got).await.expect("it is open");
            assert_ne!(count, Some(0), "it is open");
        }
        assert_eq!(got, [round; 3]);
        got.clear();
    }
    drop(client);
    let end = loop {
        server.readable().await.expect("the end is no error");
        if let Some(end) = server.read_now(&mut got).await.expect("nor is it here") {
            break end;
        }
    };
    assert_eq!(end, 0);
}

/// `left` detects a close without reading, and earlier data remains readable.
async fn left_behind<W: World>(world: &W, listener: &W::Listener) {
    let (client, server) = pair(world, listener).await;
    send(&client, b"last words").await;
    {
        let left = pin!(server.left());
        let wait = pin!(async {
            for _ in 0..100 {
                world.yield_now().await;
            }
        });
        let early = futures_util::future::select(left, wait).await;
        let is_early = matches!(early, futures_util::future::Either::Left(_));
        assert!(!is_early && !server.has_left(), "the client is there");
    }
    drop(client);
    server.left().await;
    assert!(server.has_left());
    assert_eq!(receive(&server, 10).await, b"last words");
}

/// A slow reader blocks the writer.
async fn slow_reader<W: World>(world: &W, listener: &W::Listener) {
    let (client, server) = pair(world, listener).await;
    let sent = Rc::new(Cell::new(0));
    let (end, ended) = oneshot::channel();
    let count = Rc::clone(&sent);
    world.spawn(async move {
        let piece = vec![5; PIECE_BYTES];
        for _ in 0..FLOOD_BYTES / PIECE_BYTES {
            send(&client, &piece).await;
            count.set(count.get() + piece.len());
        }
        end.send(()).expect("the suite waits");
    });
    for _ in 0..1000 {
        world.yield_now().await;
    }
    assert!(sent.get() < FLOOD_BYTES, "nobody has read, yet all is sent");
    let mut read = 0;
    let mut room = Vec::with_capacity(PIECE_BYTES);
    while read < FLOOD_BYTES {
        room.clear();
        let count = server.read(&mut room).await.expect("received");
        assert_ne!(count, 0, "the end came after {read} bytes");
        assert!(room.iter().all(|&byte| byte == 5));
        read += count;
    }
    ended.await.expect("the writer ends");
    assert_eq!(
        server.read(&mut room).await.ok(),
        Some(0),
        "and then the end"
    );
}

/// Both ends write more than the buffers hold while they read, without deadlock.
async fn both_directions<W: World>(world: &W, listener: &W::Listener) {
    let (client, server) = pair(world, listener).await;
    let mut ends = Vec::new();
    for stream in [Rc::new(client), Rc::new(server)] {
        let (end, ended) = oneshot::channel();
        ends.push(ended);
        world.spawn(async move {
            let piece = vec![6; PIECE_BYTES];
            let write = async {
                for _ in 0..FLOOD_BYTES / PIECE_BYTES / 4 {
                    send(&*stream, &piece).await;
                }
            };
            let read = receive(&*stream, FLOOD_BYTES / 4);
            let ((), got) = futures_util::future::join(write, read).await;
            end.send(got.len()).expect("the suite waits");
            // The stream stays open until both its read and write finish, or the peer would lose unread data.
        });
    }
    for ended in ends {
        assert_eq!(ended.await.expect("no deadlock"), FLOOD_BYTES / 4);
    }
}

/// A shutdown ends pending and later reads and writes.
async fn shutdown_wakes<W: World>(world: &W, listener: &W::Listener) {
    let (client, server) = pair(world, listener).await;
    let client = Rc::new(client);
    let (read_end, read_ended) = oneshot::channel();
    let (write_end, write_ended) = oneshot::channel();
    let (reader, writer) = (Rc::clone(&client), Rc::clone(&client));
    world.spawn(async move {
        let mut got = Vec::with_capacity(10);
        let outcome = reader.read(&mut got).await;
        read_end.send(outcome).expect("the suite waits");
    });
    world.spawn(async move {
        let piece = vec![8; FLOOD_BYTES];
        let outcome = writer.write_all(&mut [IoSlice::new(&piece)]).await;
        write_end.send(outcome).expect("the suite waits");
    });
    for _ in 0..1000 {
        world.yield_now().await;
    }
    client.shutdown();
    let read = read_ended.await.expect("the reader wakes");
    assert!(matches!(read, Ok(0) | Err(_)), "read {read:?}");
    let write = write_ended.await.expect("the writer wakes");
    assert!(write.is_err(), "not all can have been written");

    let mut got = Vec::with_capacity(10);
    let later = client.read(&mut got).await;
    assert!(matches!(later, Ok(0) | Err(_)), "read {later:?}");
    let late = client.write_all(&mut [IoSlice::new(b"late")]).await;
    assert!(late.is_err(), "a write after the shutdown");
    client.shutdown();

    // The peer sees EOF after the data that was sent.
    let mut room = Vec::with_capacity(PIECE_BYTES);
    while let Ok(1..) = server.read(&mut room).await {
        room.clear();
    }
}

/// Concurrent connections do not receive each other's data.
async fn many<W: World>(world: &W, listener: &W::Listener) {
    const CONNECTIONS: u8 = 50;
    let mut pairs = Vec::new();
    for _ in 0..CONNECTIONS {
        pairs.push(pair(world, listener).await);
    }
    for (number, (client, _)) in (0_u8..).zip(&pairs) {
        send(client, &[number; 100]).await;
    }
    let echoes = pairs.iter().map(|(_, server)| async move {
        let got = receive(server, 100).await;
        send(server, &got).await;
    });
    futures_util::future::join_all(echoes).await;
    for (number, (client, _)) in (0_u8..).zip(&pairs) {
        assert_eq!(receive(client, 100).await, [number; 100]);
    }
}
