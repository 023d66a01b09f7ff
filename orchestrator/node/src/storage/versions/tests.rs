//! The filesystems' own tools build each version and check each result.

#![expect(clippy::disallowed_methods, reason = "runs mkfs and fsck")]

use std::fs;
use std::io::Read as _;
use std::process::Command;

use super::*;

const EXT4: &str = "truncate -s $(($(du -sm tree | cut -f1) * 5 / 4 + 120))M new; mkfs.ext4 -q -b 4096 -I 256 -i 16384 -J size=4,location=1 -d tree new";
const CHECK_EXT4: &str =
    "e2fsck -fn disk; mkdir out; debugfs -R 'rdump / out' disk; rmdir out/lost+found";
const EROFS: &str = "mkfs.erofs --quiet --chunksize=4096 -T 0 new tree";
const CHECK_EROFS: &str = "fsck.erofs --extract=out disk";

/// A directory with the files in `tree`, their fresh filesystem in `new`, and the stored version in `disk`.
struct Versions(tempfile::TempDir);

impl Versions {
    fn new(mkfs: &str) -> Self {
        let versions = Self(tempfile::tempdir().unwrap());
        versions.run("mkdir -p tree/a tree/m tree/z");
        for index in 0..300 {
            versions.put(&format!("m/{index}"), &noise(index, 300 * index));
        }
        versions.put("a/early", &noise(1000, 1 << 20));
        versions.put("z/large", &noise(1001, 8 << 20));
        versions.run("cd tree; cp m/200 z/copy; ln m/100 z/link; ln -s $(printf %0200d 1) z/symlink; truncate -s 1M z/copy");
        versions.run(&format!("{mkfs}; mv new disk"));
        versions
    }

    fn run(&self, script: &str) {
        let output = Command::new("sh")
            .args(["-ec", &format!("PATH=$PATH:/usr/sbin:/sbin; {script}")])
            .current_dir(&self.0)
            .output()
            .unwrap();
        let said = [output.stdout, output.stderr].concat();
        assert!(
            output.status.success(),
            "{script}: {}",
            String::from_utf8_lossy(&said)
        );
    }

    fn put(&self, path: &str, data: &[u8]) {
        fs::write(self.0.path().join("tree").join(path), data).unwrap();
    }

    fn open(&self, name: &str) -> Arc<File> {
        let path = self.0.path().join(name);
        Arc::new(File::options().read(true).write(true).open(path).unwrap())
    }

    fn plan(&self, may_move: bool) -> io::Result<Option<Plan>> {
        Plan::new(Box::new(self.open("new")), &mut self.open("disk"), may_move)
    }

    /// Returns the bytes of data that it wrote.
    fn apply(&self, plan: Plan) -> usize {
        let (disk, mut written) = (self.open("disk"), 0);
        disk.set_len(bytes_of(plan.blocks())).unwrap();
        for write in plan {
            let (first, count, data) = write.unwrap();
            let punch =
                rustix::fs::FallocateFlags::PUNCH_HOLE | rustix::fs::FallocateFlags::KEEP_SIZE;
            rustix::fs::fallocate(&disk, punch, bytes_of(first), bytes_of(count)).unwrap();
            let data = data.unwrap_or_default();
            disk.write_all_at(&data, bytes_of(first)).unwrap();
            written += data.len();
        }
        written
    }

    fn store(&self, mkfs: &str, check: &str) -> usize {
        self.run(&format!("rm -rf new out; {mkfs}"));
        let written = self.apply(self.plan(true).unwrap().unwrap());
        self.run(&format!("{check}; diff -r --no-dereference tree out"));
        written
    }
}

fn noise(seed: usize, len: usize) -> Vec<u8> {
    let (mut data, mut hasher) = (vec![0; len], blake3::Hasher::new());
    let mut stream = hasher.update(&seed.to_le_bytes()).finalize_xof();
    stream.read_exact(&mut data).unwrap();
    data
}

fn twenty_versions_add_only_their_changes(mkfs: &str, check: &str) {
    let (versions, image_bytes) = (Versions::new(mkfs), 22 << 20);
    versions.put("a/secret", &b"a deleted secret".repeat(4000));
    versions.store(mkfs, check);
    versions.run("grep -q 'a deleted secret' disk; rm tree/a/secret");
    for version in 1..=20 {
        let (early, added) = (
            noise(2000 + version, (1 << 20) + version * 50_001),
            noise(3000 + version, 9000),
        );
        versions.put("a/early", &early);
        versions.put(&format!("a/added-{version}"), &added);
        versions.run(&format!(
            "cd tree/m; rm {}; mv {} ../z",
            250 + version,
            150 + version
        ));
        let written = versions.store(mkfs, check);
        assert!(
            written <= early.len() + added.len() + image_bytes / 20,
            "{version}: {written}"
        );
    }
    versions.run("test $(grep -c 'a deleted secret' disk) = 0");
}

#[test]
fn ext4_versions_add_only_their_changes() {
    twenty_versions_add_only_their_changes(EXT4, CHECK_EXT4);
}

#[test]
fn erofs_versions_add_only_their_changes() {
    twenty_versions_add_only_their_changes(EROFS, CHECK_EROFS);
}

#[test]
fn longer_erofs_chunks_stay_whole() {
    twenty_versions_add_only_their_changes(&EROFS.replace("4096", "32768"), CHECK_EROFS);
}

#[test]
fn a_shuffled_file_gets_a_deep_extent_tree_and_the_filesystem_may_grow_and_shrink() {
    let versions = Versions::new(EXT4);
    let large = noise(1001, 8 << 20);
    versions.put(
        "z/large",
        &Vec::from_iter(large.rchunks(BLOCK_BYTES)).concat(),
    );
    assert!(versions.store(EXT4, CHECK_EXT4) < 1 << 20);
    let larger = format!("{} -O metadata_csum_seed", EXT4.replace("120", "500"));
    versions.store(&larger, CHECK_EXT4);
    assert!(versions.store(&EXT4.replace("120", "400"), CHECK_EXT4) < 3 << 20);
}

#[test]
fn a_boot_file_keeps_its_bytes_and_an_unrelated_one_is_stored_whole() {
    let versions = Versions(tempfile::tempdir().unwrap());
    let write = |name, data: &[u8]| fs::write(versions.0.path().join(name), data).unwrap();
    let new = [noise(1, 50_000), noise(2, 100)].concat();
    write("disk", &noise(1, 70_000));
    write("new", &new);
    assert_eq!(
        versions.apply(versions.plan(false).unwrap().unwrap()),
        BLOCK_BYTES
    );
    let stored = fs::read(versions.0.path().join("disk")).unwrap();
    assert_eq!(stored, [new, vec![0; 18 * BLOCK_BYTES - 50_100]].concat());
    write("new", &noise(3, 70_000));
    assert!(versions.plan(false).unwrap().is_none());
}

#[test]
fn damaged_metadata_never_panics() {
    for mkfs in [
        "mkfs.ext4 -q -b 4096 -I 256 -N 32 -J size=4 -d tree new 9M",
        EROFS,
    ] {
        let versions = Versions(tempfile::tempdir().unwrap());
        versions.run("mkdir -p tree/a");
        versions.put("a/file", &noise(0, 100_000));
        versions.run(&format!("{mkfs}; cp new disk"));
        let (new, bytes) = (
            versions.open("new"),
            fs::read(versions.0.path().join("new")).unwrap(),
        );
        let is_metadata =
            |block: &[u8]| block.iter().filter(|it| **it == 0).count() > BLOCK_BYTES / 2;
        let blocks = bytes
            .chunks(BLOCK_BYTES)
            .enumerate()
            .filter(|(_, it)| is_metadata(it));
        let offsets = blocks.flat_map(|(block, _)| block * BLOCK_BYTES..(block + 1) * BLOCK_BYTES);
        let fields = Vec::from_iter(offsets.filter(|at| bytes[*at] != 0));
        let mut planned = 0;
        for draw in noise(7, 4 * 300).chunks(4) {
            let at = fields[blocks::get::<2>(draw, 0) % fields.len()] + usize::from(draw[2] % 3);
            new.write_all_at(&draw[3..], at as u64).unwrap();
            planned += usize::from(versions.plan(true).is_ok_and(|it| it.is_some()));
            new.write_all_at(&bytes[at..=at], at as u64).unwrap();
        }
        assert!(planned > 100, "{planned}");
    }
}
