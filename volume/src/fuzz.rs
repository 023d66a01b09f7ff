//! The fuzz target for store objects. It bypasses or recomputes hashes, so that input reaches the parsers.

use blockcache::{Id, PageRange};
use bytes::Bytes;

use crate::crypto::keyring::{self, Keyring};
use crate::format::boot::BootIndex;
use crate::format::container::ObjectRef;
use crate::format::extent::VOLUME_PAGES_MAX;
use crate::format::name::VolumeName;
use crate::format::pin::{self, Pin};
use crate::format::root::{self, Root};
use crate::format::{compression, segment};
use crate::gc::ledger::Table;
use crate::group::{self, Group};
use crate::journal::batch::take_entry;
use crate::map::leaf::{Directory, Leaf};
use crate::map::runs::MapIndex;

/// Names and IDs match the golden objects, which seed the corpus.
const OBJECT: ObjectRef = ObjectRef {
    volume: [1; 16],
    epoch: 3,
    id: [2; 16],
    bytes: 1 << 20,
    offset: 1 << 19,
    stored: 4096,
    plain: 4096,
    codec: 0,
    hash: [0; 32],
};

/// Parses `input` as each kind of object. Panics on a bug.
pub fn run(input: &[u8]) {
    indexes(input);
    envelopes(input);
    take_entry(&mut Bytes::copy_from_slice(input));
    for codec in 0..3 {
        if let Ok(plain) = compression::decompress(codec, input, 4096) {
            assert_eq!(plain.len(), 4096);
        }
    }
}

fn indexes(input: &[u8]) {
    let all = PageRange::new(0, VOLUME_PAGES_MAX);
    if let Ok(extents) = segment::parse(OBJECT.name(), input) {
        assert!(extents.is_sorted_by(|a, b| a.pages.end <= b.pages.start));
    }
    if let Ok(leaf) = Leaf::parse(all, input) {
        let mut end = all.start;
        for extent in leaf.within(all) {
            assert!(end <= extent.pages.start && extent.pages.end <= all.end);
            end = extent.pages.end;
        }
    }
    if let Ok(directory) = Directory::parse(all, input) {
        assert!(directory.within(PageRange::new(100, 101)).len() <= 1);
    }
    if let Ok(index) = MapIndex::parse(input) {
        assert!(
            index
                .runs
                .iter()
                .all(|run| run.within(all).len() == run.parts.len())
        );
    }
    drop(BootIndex::parse(&OBJECT, input));
    drop(Table::parse(input, &[0; 16], None));
}

fn envelopes(body: &[u8]) {
    let (name, id) = (
        VolumeName::parse("vm-alice").expect("a valid name"),
        Id([8; 16]),
    );
    drop(Root::decode(&name, body, None));
    for format in [root::FORMAT, root::FORMAT_MEMBER, root::FORMAT_DURABILITY] {
        if let Ok(root) = Root::decode(&name, &root::ENVELOPE.seal(format, body, None), None) {
            assert_eq!(
                Root::decode(&name, &root.encode(None), None).ok(),
                Some(root)
            );
        }
        drop(Group::decode(
            id,
            &group::ENVELOPE.seal(format, body, None),
            None,
        ));
    }
    drop(Keyring::decode(&keyring::ENVELOPE.seal(
        keyring::FORMAT,
        body,
        None,
    )));
    let key = format!(
        "/pins/{}",
        Id(body.first_chunk().copied().unwrap_or_default())
    );
    let body = &body[..body.len().min(pin::ENVELOPE.body_bytes_max)];
    drop(Pin::decode(
        &key,
        &pin::ENVELOPE.seal(pin::FORMAT, body, None),
        None,
    ));
}
