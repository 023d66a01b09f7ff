use virtio_bindings::bindings::virtio_ring::{VRING_DESC_F_NEXT, VRING_DESC_F_WRITE};
use virtio_queue::desc::RawDescriptor;
use virtio_queue::desc::split::Descriptor;
use virtio_queue::mock::MockSplitQueue;
use vm_memory::{Bytes as _, GuestAddress};

use super::*;

const HEADER_AT: u64 = 0x1000;
const DATA_AT: u64 = 0x2000;
const STATUS_AT: u64 = 0x8000;

fn memory() -> Arc<GuestMemoryMmap> {
    let ranges = [(GuestAddress(0), 1 << 20)];
    Arc::new(GuestMemoryMmap::from_ranges(&ranges).expect("memory"))
}

/// The side that writes a descriptor's buffer.
#[derive(Clone, Copy)]
enum By {
    Driver,
    Device,
}

/// Builds a request chain: header, data and status byte.
fn chain(memory: &Arc<GuestMemoryMmap>, kind: u32, sector: u64, data: &[(By, u32)]) -> Chain {
    let header = [u64::from(kind).to_le_bytes(), sector.to_le_bytes()].concat();
    memory
        .write_slice(&header, GuestAddress(HEADER_AT))
        .expect("within the memory");
    let flags = |by: By| match by {
        By::Driver => 0,
        By::Device => u16::try_from(VRING_DESC_F_WRITE).expect("a bit"),
    };
    let next = u16::try_from(VRING_DESC_F_NEXT).expect("a bit");
    let mut parts = vec![Descriptor::new(HEADER_AT, 16, next, 1)];
    let mut at = DATA_AT;
    for (by, len) in data {
        let number = u16::try_from(parts.len() + 1).expect("a few");
        parts.push(Descriptor::new(at, *len, flags(*by) | next, number));
        at += u64::from(*len);
    }
    parts.push(Descriptor::new(STATUS_AT, 1, flags(By::Device), 0));
    let parts: Vec<RawDescriptor> = parts.into_iter().map(RawDescriptor::from).collect();
    let queue = MockSplitQueue::create(&**memory, GuestAddress(0x10000), 16);
    queue.build_desc_chain(&parts).expect("a chain");
    let mut queue: virtio_queue::Queue = queue.create_queue().expect("a queue");
    let mut chains = virtio_queue::QueueT::pop_descriptor_chain(&mut queue, Arc::clone(memory));
    chains.take().expect("it is there")
}

#[test]
fn reads_writes_and_flushes_are_the_servers() {
    let memory = memory();
    let server = |command, at, len| {
        Wanted::Server(Request {
            command,
            at,
            len,
            is_durable: false,
        })
    };
    let read_of = chain(&memory, IN, 8, &[(By::Device, 4096), (By::Device, 512)]);
    assert_eq!(
        read(&read_of, &memory).expect("a request"),
        server(Command::Read, 4096, 4608)
    );
    let write_of = chain(&memory, OUT, 2, &[(By::Driver, 1024)]);
    assert_eq!(
        read(&write_of, &memory).expect("a request"),
        server(Command::Write, 1024, 1024)
    );
    let flush = chain(&memory, FLUSH, 0, &[]);
    assert_eq!(
        read(&flush, &memory).expect("a request"),
        server(Command::Flush, 0, 0)
    );
}

#[test]
fn a_range_is_discarded_in_its_own_words() {
    let memory = memory();
    let discard = chain(&memory, DISCARD, 0, &[(By::Driver, 16)]);
    let mut segment = 40_u64.to_le_bytes().to_vec();
    segment.extend_from_slice(&(1_u32 << 22).to_le_bytes());
    segment.extend_from_slice(&[0; 4]);
    memory
        .write_slice(&segment, GuestAddress(DATA_AT))
        .expect("within the memory");
    let expected = Request {
        command: Command::Trim,
        at: 40 * SECTOR_BYTES,
        len: 1 << 31,
        is_durable: false,
    };
    let wanted = read(&discard, &memory).expect("a request");
    assert_eq!(wanted, Wanted::Server(expected));
}

#[test]
fn what_no_disk_can_do_is_answered_here() {
    let memory = memory();
    for (kind, sector, data, status) in [
        (99, 0, vec![], Status::Unsupported),
        (DISCARD, 0, vec![(By::Driver, 32)], Status::Unsupported),
        (IN, 0, vec![], Status::Failed),
        (OUT, u64::MAX, vec![(By::Driver, 512)], Status::Failed),
    ] {
        let chain = chain(&memory, kind, sector, &data);
        let wanted = read(&chain, &memory).expect("a request");
        assert_eq!(wanted, Wanted::Answer(status), "{kind}");
    }
}

#[test]
fn an_answer_lies_where_the_driver_left_room() {
    let memory = memory();
    let chain = chain(&memory, IN, 0, &[(By::Device, 512)]);
    let put = answer(&chain, &memory, (Status::Done, &[7; 512]));
    assert_eq!(put.expect("there is room"), 513);
    let mut found = [0; 512];
    memory
        .read_slice(&mut found, GuestAddress(DATA_AT))
        .expect("within the memory");
    assert_eq!(found, [7; 512]);
    // An error has no data, but its status is still in the last byte.
    answer(&chain, &memory, (Status::Failed, &[])).expect("there is room");
    let mut status = [9];
    memory
        .read_slice(&mut status, GuestAddress(STATUS_AT))
        .expect("within the memory");
    assert_eq!(status, [Status::Failed as u8]);
}

#[test]
fn what_is_written_can_be_read_twice() {
    let memory = memory();
    let chain = chain(&memory, OUT, 0, &[(By::Driver, 512)]);
    memory
        .write_slice(&[3; 512], GuestAddress(DATA_AT))
        .expect("within the memory");
    let mut bytes = vec![1];
    for _ in 0..2 {
        payload(&chain, &memory, 512, &mut bytes).expect("it is there");
    }
    assert_eq!(bytes, [&[1][..], &[3; 1024]].concat());
}
