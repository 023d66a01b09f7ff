//! Conformance suite for files.

use std::future::Future;
use std::path::Path;
use std::task::{Context, Waker};

use bytes::Bytes;

use crate::buf::PAGE_BYTES;
use crate::{Buf, DiskErrorKind, File, Loan, OpenMode, World};

/// Files keep all written data and are locked exclusively. `dir` must be empty or absent.
pub async fn disk<W: World>(world: W, dir: &Path) {
    opening(&world, dir).await;
    Box::pin(bytes(&world, &dir.join("bytes"))).await;
    Box::pin(ends(&world, &dir.join("ends"))).await;
    Box::pin(growth(&world, &dir.join("growth"))).await;
    Box::pin(many(&world, &dir.join("many"))).await;
    Box::pin(neighbours(&world, &dir.join("neighbours"))).await;
    Box::pin(copies(&world, dir)).await;
    Box::pin(lent(&world, &dir.join("lent"))).await;
    Box::pin(given_up(&world, &dir.join("given-up"))).await;
}

async fn create<W: World>(world: &W, path: &Path) -> W::File {
    let file = world.open(path, OpenMode::Create).await;
    file.expect("a file can be created")
}

/// Creates a file with `pages` preallocated pages.
async fn reserved<W: World>(world: &W, path: &Path, pages: usize) -> W::File {
    let file = create(world, path).await;
    file.grow(byte(pages)).await.expect("there is space");
    file
}

fn byte(page: usize) -> u64 {
    (page * PAGE_BYTES) as u64
}

async fn opening<W: World>(world: &W, dir: &Path) {
    let path = dir.join("some/folders/file");
    let absent = world.open(&path, OpenMode::Existing).await;
    let absent = absent.expect_err("nothing is there");
    assert_eq!(absent.kind, DiskErrorKind::NotFound);
    assert_eq!(absent.path, path, "an error names its file");

    let file = create(world, &path).await;
    assert_eq!(file.size().await, Ok(0));
    for mode in [OpenMode::Existing, OpenMode::Create] {
        let second = world.open(&path, mode).await;
        assert_eq!(
            second.expect_err("it is open").kind,
            DiskErrorKind::Busy,
            "a second opener must be refused"
        );
    }
    let (_, written) = file.write_at(0, Buf::copy_of(b"kept")).await;
    written.expect("writable");
    let clone = file.clone();
    drop(file);
    let second = world.open(&path, OpenMode::Existing).await;
    assert_eq!(
        second.expect_err("a clone is open").kind,
        DiskErrorKind::Busy
    );
    drop(clone);

    for mode in [OpenMode::Existing, OpenMode::Create] {
        let again = world.open(&path, mode).await;
        let again = again.expect("nobody has it open");
        assert_eq!(&*read(&again, 0, 4).await, b"kept");
    }
}

async fn read<F: File>(file: &F, at: u64, len: usize) -> Buf {
    let (buf, outcome) = file.read_at(at, Buf::zeroed(len)).await;
    outcome.expect("readable");
    buf
}

async fn write<F: File>(file: &F, at: u64, bytes: &[u8]) {
    let (buf, outcome) = file.write_at(at, Buf::copy_of(bytes)).await;
    outcome.expect("writable");
    assert_eq!(&*buf, bytes, "the buffer comes back as it was");
}

async fn bytes<W: World>(world: &W, path: &Path) {
    let file = create(world, path).await;
    let pages: Vec<u8> = (0..=250).cycle().take(3 * PAGE_BYTES).collect();
    write(&file, 0, &pages).await;
    assert_eq!(&*read(&file, 0, pages.len()).await, &pages[..]);
    // Unaligned offsets and lengths work too.
    assert_eq!(&*read(&file, 5, 5000).await, &pages[5..5005]);
    write(&file, 4000, b"over the edge of a page, and further").await;
    assert_eq!(&*read(&file, 4000, 13).await, b"over the edge");
    assert_eq!(&*read(&file, 3990, 10).await, &pages[3990..4000]);
    // Holes read as zeros.
    write(&file, 100_000, b"far").await;
    assert_eq!(file.size().await, Ok(100_003));
    assert_eq!(&*read(&file, 50_000, 100).await, [0; 100]);

    let mut now = [0; 13];
    if file.read_now(4000, &mut now) {
        assert_eq!(&now, b"over the edge", "what is read at once is the same");
    }
    // Dropping the page cache must keep unsynced data.
    file.forget_cached().await.expect("forgotten");
    assert_eq!(&*read(&file, 100_000, 3).await, b"far");
    assert_eq!(&*read(&file, 4000, 13).await, b"over the edge");
    file.persist().await.expect("persisted");
    file.forget_cached().await.expect("forgotten");
    assert_eq!(&*read(&file, 100_000, 3).await, b"far");
    let (buf, outcome) = file.read_device_at(4096, Buf::zeroed(4096)).await;
    outcome.expect("readable");
    let cached = read(&file, 4096, 4096).await;
    assert_eq!(&*buf, &*cached, "the device holds what was persisted");

    // Cached and uncached ranges, aligned and unaligned.
    let long: Vec<u8> = (0..=250).cycle().take(1 << 20).collect();
    write(&file, 0, &long).await;
    write(&file, 8192, b"newer").await;
    for (at, len) in [(4096, 4096), (4096, 8192), (8192, 5), (1 << 19, 1 << 19)] {
        let (once, outcome) = file.read_once_at(at, Buf::zeroed(len)).await;
        outcome.expect("readable");
        assert!(*once == *read(&file, at, len).await, "{len} at {at}");
    }
}

async fn ends<W: World>(world: &W, path: &Path) {
    let file = create(world, path).await;
    write(&file, 0, &[7; 6000]).await;
    for (at, len) in [(5999, 2), (6000, 1), (1 << 40, 1), (0, 8192)] {
        let (buf, outcome) = file.read_at(at, Buf::zeroed(len)).await;
        let error = outcome.expect_err("the file ends before");
        assert_eq!(error.kind, DiskErrorKind::Short, "{len} bytes at {at}");
        assert_eq!(buf.len(), len, "the buffer comes back");
        assert!(!file.read_now(at, &mut vec![0; len]));
    }
    let (buf, outcome) = file.read_device_at(4096, Buf::zeroed(4096)).await;
    let error = outcome.expect_err("the file ends before");
    assert_eq!((error.kind, buf.len()), (DiskErrorKind::Short, 4096));
    let (_, outcome) = file.read_once_at(8192, Buf::zeroed(4096)).await;
    assert_eq!(outcome.map_err(|it| it.kind), Err(DiskErrorKind::Short));
    assert_eq!(&*read(&file, 5999, 1).await, [7]);
    // An empty read at EOF succeeds.
    assert!(read(&file, 6000, 0).await.is_empty());
}

async fn growth<W: World>(world: &W, path: &Path) {
    let file = create(world, path).await;
    write(&file, 0, &[1; 5000]).await;
    let to = 5 * 1024 * 1024 + 4096;
    file.grow(to).await.expect("there is space");
    assert_eq!(file.size().await, Ok(to));
    assert_eq!(&*read(&file, 4990, 20).await, [[1; 10], [0; 10]].concat());
    assert_eq!(&*read(&file, to - 4096, 4096).await, [0; 4096]);
    // Repeated, because an implementation may sync inline only after it has measured the device as fast.
    for _ in 0..8 {
        write(&file, to - 4096, &[2; 4096]).await;
        file.persist_in_place().await.expect("persisted");
    }
    file.grow(to + 4096).await.expect("there is space");
    assert_eq!(&*read(&file, to - 4096, 4096).await, [2; 4096]);
    assert_eq!(file.size().await, Ok(to + 4096));
}

fn page_of(number: u64) -> [u8; PAGE_BYTES] {
    let mut page = [7; PAGE_BYTES];
    page[..8].copy_from_slice(&number.to_be_bytes());
    page
}

/// More concurrent writes and persists than any queue holds.
async fn many<W: World>(world: &W, path: &Path) {
    const WRITES: u64 = 1500;
    let file = create(world, path).await;
    let writes = (0..WRITES).map(|number| {
        let file = file.clone();
        async move {
            write(&file, number * 4096, &page_of(number)).await;
            if number % 100 == 0 {
                file.persist().await.expect("persisted");
            }
        }
    });
    futures_util::future::join_all(writes).await;
    let reads = (0..WRITES).map(|number| {
        let file = &file;
        async move {
            let (page, outcome) = file
                .read_device_at(number * 4096, Buf::zeroed(PAGE_BYTES))
                .await;
            outcome.expect("readable");
            assert_eq!(&*page, page_of(number));
        }
    });
    futures_util::future::join_all(reads).await;
}

/// Long writes may use direct I/O, and short ones the page cache. Neither kind may corrupt or fail the other when they
/// are adjacent, overwrite cached data and run concurrently with persists.
async fn neighbours<W: World>(world: &W, path: &Path) {
    const PLACES: u64 = 24;
    const LONG_BYTES: usize = 512 << 10;
    const PLACE: usize = LONG_BYTES + PAGE_BYTES;
    const PLACE_BYTES: u64 = PLACE as u64;
    let file = create(world, path).await;
    file.grow(PLACES * PLACE_BYTES)
        .await
        .expect("there is space");
    for round in 1..=3_u8 {
        let writes = (0..PLACES).map(|place| {
            let (world, file, at) = (world, &file, place * PLACE_BYTES);
            async move {
                let before = read(file, at, 3 * PAGE_BYTES).await;
                assert_eq!(before[0], round - 1);
                let bytes = vec![round; LONG_BYTES];
                let long = write(file, at, &bytes);
                let short = async {
                    write(file, at + LONG_BYTES as u64, &[round + 100; 512]).await;
                    world.yield_now().await;
                    write(file, at + PLACE_BYTES - 512, &[round + 200; 512]).await;
                    file.persist().await.expect("persisted");
                };
                futures_util::future::join(long, short).await;
            }
        });
        futures_util::future::join_all(writes.map(Box::pin)).await;
        file.persist().await.expect("persisted");
        for place in 0..PLACES {
            let found = read(&file, place * PLACE_BYTES, PLACE).await;
            assert!(found[..LONG_BYTES].iter().all(|byte| *byte == round));
            assert_eq!(found[LONG_BYTES..][..512], [round + 100; 512]);
            assert_eq!(found[PLACE - 512..], [round + 200; 512]);
        }
    }
}

/// The log's append pattern: the same pages of a source are rewritten and copied to new places, which a reader may have
/// cached. The source grows between the rounds.
async fn copies<W: World>(world: &W, dir: &Path) {
    const PLACE_PAGES: usize = 80;
    let (source, file) = (
        create(world, &dir.join("source")).await,
        reserved(world, &dir.join("copies"), 8 * PLACE_PAGES).await,
    );
    for round in 0..8 {
        let (at, pages) = (byte(round * PLACE_PAGES), 2 + 10 * round);
        let wanted = vec![u8::try_from(round + 1).expect("small"); pages * PAGE_BYTES];
        source.grow(byte(1 + pages)).await.expect("there is space");
        let (_, written) = source
            .write_cached_at(byte(1), Buf::copy_of(&wanted), &[])
            .await;
        written.expect("writable");
        assert_eq!(read(&file, at, wanted.len()).await[0], 0);
        let (bytes, is_durable) = (byte(1)..byte(1 + pages), round % 2 == 1);
        let copied = if is_durable {
            file.copy_durably_from(at, &source, bytes).await
        } else {
            file.copy_from(at, &source, bytes).await
        };
        copied.expect("writable");
        assert!(
            *read(&file, at, wanted.len()).await == wanted,
            "round {round}"
        );
        if !is_durable {
            file.persist().await.expect("persisted");
        }
        let (found, outcome) = file.read_device_at(at, Buf::zeroed(wanted.len())).await;
        assert!(outcome.is_ok() && *found == wanted, "round {round}");
    }
}

/// Each [`Loan`] replaces its part of the buffer, for any write length, memory alignment and number of loans.
async fn lent<W: World>(world: &W, path: &Path) {
    const AT: u64 = 3 * PAGE_BYTES as u64;
    let file = create(world, path).await;
    let mut numbers = vec![0; 300 * PAGE_BYTES];
    let aligned = numbers.as_ptr().align_offset(PAGE_BYTES);
    for (byte, number) in numbers[aligned..].iter_mut().zip((0..=250).cycle()) {
        *byte = number;
    }
    let lender = Bytes::from(numbers);
    // The buffer's length in pages, and each loan's first page and page count.
    let shapes = [
        (5, vec![(1, 2), (4, 1)]),
        (200, vec![(1, 199)]),
        (300, vec![(0, 100), (100, 50), (170, 129)]),
        (1300, (0..600).map(|number| (2 * number + 1, 1)).collect()),
    ];
    for (own, (pages, places)) in (251..=255).zip(shapes) {
        // Each shape as a write of its own, aligned and unaligned, and as the tail of a long write.
        for (skip, more_bytes) in [(aligned, 0), (aligned + 1, 0), (aligned, 1 << 20)] {
            let mut wanted = vec![own - u8::from(more_bytes > 0); pages * PAGE_BYTES];
            let (buf, copy) = (Buf::copy_of(&wanted), Buf::copy_of(&wanted));
            let loan = |&(first, pages): &(usize, usize)| {
                let (at, len) = (first * PAGE_BYTES, pages * PAGE_BYTES);
                let bytes = lender.slice(skip..skip + len);
                wanted[at..at + len].copy_from_slice(&bytes);
                Loan {
                    at,
                    whole_bytes: len + more_bytes,
                    bytes,
                }
            };
            let loans: Vec<Loan> = places.iter().map(loan).collect();
            let (_, written) = file.write_lent_at(AT, buf, &loans).await;
            written.expect("writable");
            let found = read(&file, AT, wanted.len()).await;
            assert!(*found == wanted[..], "{pages} pages, lent from byte {skip}");
            write(&file, AT, &vec![0; wanted.len()]).await;
            let (_, written) = file.write_cached_at(AT, copy, &loans).await;
            written.expect("writable");
            let found = read(&file, AT, wanted.len()).await;
            assert!(
                *found == wanted[..],
                "{pages} cached pages, lent from byte {skip}"
            );
        }
    }
}

/// Dropping the future of a read or persist is harmless.
async fn given_up<W: World>(world: &W, path: &Path) {
    let file = create(world, path).await;
    write(&file, 0, &[9; 8192]).await;
    for _ in 0..100 {
        let mut cx = Context::from_waker(Waker::noop());
        let mut persist = Box::pin(file.persist());
        let mut device = Box::pin(file.read_device_at(0, Buf::zeroed(8192)));
        let mut cached = Box::pin(file.read_at(0, Buf::zeroed(8192)));
        // Start the operations, then drop them.
        let _started = persist.as_mut().poll(&mut cx).is_ready();
        let _started = device.as_mut().poll(&mut cx).is_ready();
        let _started = cached.as_mut().poll(&mut cx).is_ready();
    }
    world.yield_now().await;
    file.persist().await.expect("persisted");
    assert_eq!(&*read(&file, 0, 8192).await, [9; 8192]);
}
