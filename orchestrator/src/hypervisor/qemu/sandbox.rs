//! What keeps a machine in its place: a user of its own, who owns nothing, and a share of the node, which the kernel holds it to.
//!
//! Both need root. Somebody else runs machines as himself, and they take what they get.

use std::io;
use std::path::{Path, PathBuf};

use blixard_api::model::{Generation, VmSpec};
use rustix::process::Pid;

use super::Accelerator;

/// Users from here on belong to nobody: systemd's list of ranges ends below. The first is the group of all machines, which may connect to
/// their disks.
pub(crate) const GROUP: u32 = 0x7000_0000;
pub(super) const USERS: u32 = 0x0fff_0000;

const CGROUPS: &str = "/sys/fs/cgroup";
const OURS: &str = "blixard";
const KINDS: [&str; 3] = ["cpu", "memory", "pids"];
/// QEMU takes this beside the guest's memory: without KVM, translated code is 1 GiB of it.
const MORE_MB: u64 = 512;
const TRANSLATED_MB: u64 = 1024;
/// Beside one for each processor.
const THREADS: u32 = 128;

/// Of two machines of a node no two have the same.
pub(super) fn user(generation: Generation) -> Option<u32> {
    let number = u32::try_from(generation.0 % u64::from(USERS)).ok()?;
    let is_root = rustix::process::geteuid().is_root();
    // Root of a container may be nobody outside, and have no such users.
    let has_them = ["/proc/self/uid_map", "/proc/self/gid_map"].map(|map| {
        let map = std::fs::read_to_string(map).unwrap_or_default();
        map.lines().any(has_users)
    });
    (is_root && has_them == [true; 2]).then_some(GROUP + 1 + number)
}

/// `INSIDE OUTSIDE COUNT`
fn has_users(line: &str) -> bool {
    let mut numbers = line.split_whitespace().map(str::parse::<u64>);
    let (Some(Ok(inside)), Some(Ok(_)), Some(Ok(count))) =
        (numbers.next(), numbers.next(), numbers.next())
    else {
        return false;
    };
    inside <= u64::from(GROUP) && inside + count > u64::from(GROUP + USERS)
}

/// What one file of the kernel is told.
#[derive(Debug, PartialEq, Eq)]
struct Limit {
    kind: &'static str,
    /// Where all kinds are in one tree.
    file: &'static str,
    value: String,
    /// Where each kind has its own, as the kernel had it before.
    old: (&'static str, String),
}

fn limits(spec: &VmSpec, accelerator: Accelerator) -> [Limit; 4] {
    let limit = |kind, file, value, old| Limit {
        kind,
        file,
        value,
        old,
    };
    // Half a processor for its devices.
    let quota = u64::from(spec.cpus) * 100_000 + 50_000;
    let translated = match accelerator {
        Accelerator::Kvm => 0,
        Accelerator::Tcg => TRANSLATED_MB,
    };
    // Its own tables grow with it.
    let memory = (spec.memory_mb + spec.memory_mb / 8 + MORE_MB + translated) << 20;
    let memory = memory.to_string();
    let threads = (spec.cpus + THREADS).to_string();
    let weight = |one: u32, max: u32| (spec.cpus * one).min(max).to_string();
    [
        limit(
            "cpu",
            "cpu.max",
            format!("{quota} 100000"),
            ("cpu.cfs_quota_us", quota.to_string()),
        ),
        limit(
            "cpu",
            "cpu.weight",
            weight(100, 10_000),
            ("cpu.shares", weight(1024, 262_144)),
        ),
        limit(
            "memory",
            "memory.max",
            memory.clone(),
            ("memory.limit_in_bytes", memory),
        ),
        limit("pids", "pids.max", threads.clone(), ("pids.max", threads)),
    ]
}

/// Holds a process and its children to the share of a machine.
pub(super) fn hold(
    pid: Pid,
    folder: &Path,
    (spec, accelerator): (&VmSpec, Accelerator),
) -> io::Result<()> {
    let root = Path::new(CGROUPS);
    let kinds = std::fs::read_to_string(root.join("cgroup.controllers"));
    let is_one_tree = kinds.is_ok_and(|kinds| {
        let mut wanted = KINDS.iter();
        wanted.all(|kind| kinds.split_whitespace().any(|it| it == *kind))
    });
    let limits = limits(spec, accelerator);
    if is_one_tree {
        let all = KINDS.map(|it| format!("+{it}")).join(" ");
        let ours = root.join(OURS);
        std::fs::create_dir_all(&ours)?;
        for above in [root, &ours] {
            std::fs::write(above.join("cgroup.subtree_control"), &all)?;
        }
        let its = ours.join(name(folder));
        std::fs::create_dir_all(&its)?;
        for limit in &limits {
            std::fs::write(its.join(limit.file), &limit.value)?;
        }
        return enter(&its, pid);
    }
    for kind in KINDS {
        let its = root.join(kind).join(OURS).join(name(folder));
        std::fs::create_dir_all(&its)?;
        for limit in limits.iter().filter(|it| it.kind == kind) {
            let (file, value) = &limit.old;
            std::fs::write(its.join(file), value)?;
        }
        enter(&its, pid)?;
    }
    Ok(())
}

fn enter(its: &Path, pid: Pid) -> io::Result<()> {
    let pid = pid.as_raw_nonzero().to_string();
    std::fs::write(its.join("cgroup.procs"), pid)
}

/// Clears away what machines of this node had that have ended. One that ended a moment ago may need its share still: it is the next one's.
pub(super) fn sweep(machines: &Path) {
    let trees = KINDS.iter().map(|kind| Path::new(CGROUPS).join(kind));
    let trees = trees.chain([PathBuf::from(CGROUPS)]);
    for tree in trees {
        // It is in one of them, if there are shares at all.
        let shares = std::fs::read_dir(tree.join(OURS));
        for share in shares.into_iter().flatten().flatten() {
            let share = share.path();
            let called = share.file_name().and_then(|it| it.to_str());
            let machine = called.and_then(|it| it.strip_suffix(&node(machines)));
            if machine.is_some_and(|it| !machines.join(it).exists()) {
                std::fs::remove_dir(share).ok();
            }
        }
    }
}

/// As the folder of its machine, and of this node.
fn name(folder: &Path) -> String {
    let name = folder.file_name().unwrap_or_default();
    let machines = folder.parent().unwrap_or(folder);
    format!("{}{}", name.to_string_lossy(), node(machines))
}

/// Several may share a host.
fn node(machines: &Path) -> String {
    let hash = blake3::hash(machines.as_os_str().as_encoded_bytes()).to_hex();
    format!(".{}", &hash[..8])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_machine_has_what_it_was_promised_and_a_little_more() {
        let spec = serde_json::json!({"name": "web", "cpus": 2, "memory_mb": 800, "kernel": "/k"});
        let spec = serde_json::from_value(spec).expect("a machine");
        let [cpu, weight, memory, _] = limits(&spec, Accelerator::Kvm);
        assert_eq!(cpu.value, "250000 100000");
        assert_eq!(
            (weight.value.as_str(), weight.old.1.as_str()),
            ("200", "2048")
        );
        assert_eq!(memory.value, (1412_u64 << 20).to_string());
        assert_eq!(memory.value, memory.old.1);
    }

    #[test]
    fn two_nodes_of_a_host_have_different_shares() {
        let name = |node| name(&Path::new(node).join("vms/web.3"));
        assert_ne!(name("/a"), name("/b"));
        assert!(name("/a").starts_with("web.3."));
    }

    #[test]
    fn root_of_a_container_has_the_users_that_it_was_given() {
        assert!(has_users("         0          0 4294967295"));
        assert!(!has_users("         0     100000      65536"));
        assert!(!has_users(""));
    }
}
