"""The operations and the model of random-recovery.sh. Arguments: OPERATIONS SEED

The guest writes a new note to each disk and to its memory before every operation,
and does not sync. Each recovery point must return the notes of its own time.
"""

import itertools
import json
import random
import subprocess
import sys
from copy import deepcopy
from dataclasses import dataclass

VM = "db"
DISKS_MAX = 4
# After more rollbacks, Blixard would prune their automatic snapshots.
ROLLBACKS_MAX = 8


@dataclass
class Disk:
    name: str
    path: str
    size_mb: int
    note: str = ""


@dataclass
class State:
    disks: list[Disk]
    memory_mb: int = 128
    # Empty if the guest boots instead of resuming.
    memory_note: str = ""


class Run:
    def __init__(self, seed):
        self.random = random.Random(seed)
        self.numbers = itertools.count(1)
        self.state = State([Disk(VM, "/", 1024), Disk("data", "/data", 16)])
        self.is_suspended = False
        self.has_image = True
        self.rollbacks = 0
        self.detached = []
        # The expected content, by snapshot name, backup ID and trash ID.
        self.snapshots, self.backups, self.trash = {}, {}, {}

    def run(self, count):
        blixard("image import app builtin:base")
        blixard("network create net")
        blixard("backup create all --keep 50 --selector a=b --schedule", "0 0 29 2 *")
        options = "--memory 128 --network net --label a=b --disk data:16M:/data"
        blixard(f"vm create {VM} --image app {options}")
        for operation in itertools.islice(self.operations(), count):
            print(f"-- {operation.__name__}", flush=True)
            if not self.is_suspended:
                self.write_notes()
            operation()
            self.check_lists()
        self.restore_everything()

    def operations(self):
        """Shuffles all operations again and again, so that a short run is varied."""
        deck = [self.snapshot, self.checkpoint, self.backup, self.roll_back]
        deck += [self.attach, self.detach, self.grow, self.update, self.suspend]
        deck += [self.delete_vm, self.delete_fork, self.delete_volume]
        deck += [self.snapshot, self.delete_snapshot]
        while True:
            yield from self.random.sample(deck, len(deck))

    def snapshot(self):
        name = self.new_name("cold")
        blixard(f"vm snapshot create {VM} {name}")
        self.snapshots[name] = self.without_memory()

    def checkpoint(self):
        name = self.new_name("warm")
        blixard(f"vm snapshot create {VM} {name} --with-memory")
        self.snapshots[name] = deepcopy(self.state)

    def backup(self):
        blixard("backup run all")
        (new,) = listed(f"backup show {VM}", "id") - set(self.backups)
        saved = deepcopy(self.state) if self.is_suspended else self.without_memory()
        self.backups[new] = saved

    def roll_back(self):
        if not self.snapshots or self.rollbacks == ROLLBACKS_MAX:
            return self.checkpoint()
        self.rollbacks += 1
        name = self.random.choice(list(self.snapshots))
        blixard(f"vm stop {VM}" + " --now" * self.is_suspended)
        blixard(f"vm snapshot restore {VM} {name}")
        (automatic,) = listed_snapshots() - set(self.snapshots)
        self.snapshots[automatic] = self.without_memory()
        replaced = {it.name: it for it in self.state.disks}
        self.state = deepcopy(self.snapshots[name])
        self.adopt_disk_names()
        for disk in self.state.disks:
            # A volume that stays attached never shrinks.
            disk.size_mb = replaced.pop(disk.name, disk).size_mb
        self.detached += replaced.values()
        self.is_suspended = False
        check_vm(VM, self.state)

    def attach(self):
        if len(self.state.disks) == DISKS_MAX:
            return self.detach()
        self.resume()
        path = "/" + self.new_name("volume")
        if self.detached and self.random.random() < 0.5:
            disk = self.take(self.detached)
            disk.path = path
        else:
            disk = Disk(path[1:], path, 16)
            blixard(f"volume create {disk.name} --size 16M")
        blixard(f"volume attach {disk.name} {VM} --mount {path}")
        self.state.disks.append(disk)
        check_vm(VM, self.state)

    def detach(self):
        if len(self.state.disks) == 1:
            self.attach()
        self.resume()
        disk = self.take(self.state.disks, first=1)
        blixard(f"volume detach {disk.name}")
        self.detached.append(disk)

    def grow(self):
        self.resume()
        disk = self.random.choice(self.state.disks)
        disk.size_mb += 16
        blixard(f"volume grow {disk.name} {disk.size_mb}M")

    def update(self):
        self.state = self.without_memory()
        self.state.memory_mb += 16
        blixard(f"vm update {VM} --memory {self.state.memory_mb} --restart")
        self.is_suspended = False
        check_vm(VM, self.state)

    def suspend(self):
        self.resume()
        blixard(f"vm suspend {VM}")
        self.is_suspended = True

    def delete_vm(self):
        """Also deletes what only the VM was using, and then restores the VM."""
        blixard(f"vm delete {VM}")
        if self.has_image and self.random.random() < 0.7:
            blixard("image delete app:1")
            self.has_image = False
        if self.random.random() < 0.7:
            blixard("network delete net")
        for disk in self.state.disks[1:]:
            if self.random.random() < 0.3:
                self.move_to_trash(disk)
        blixard(f"trash restore {VM}")
        # The trash keeps no memory, so checkpoints become plain snapshots.
        for state in [self.state, *self.snapshots.values()]:
            state.memory_note = ""
        self.is_suspended = False
        self.adopt_disk_names()
        check_vm(VM, self.state)

    def delete_fork(self):
        """Leaves a VM in the trash for the rest of the run."""
        name = self.new_name("fork")
        blixard(f"vm fork {VM} {name} --with-memory")
        blixard(f"vm delete {name}")
        self.record_deletion(name, self.without_memory())

    def delete_volume(self):
        if not self.detached:
            self.detach()
        disk = self.take(self.detached)
        if self.random.random() < 0.5:
            blixard(f"volume delete {disk.name} --purge")
        else:
            self.move_to_trash(disk)

    def delete_snapshot(self):
        if len(self.snapshots) < 2:
            return self.snapshot()
        name = self.random.choice(list(self.snapshots))
        blixard(f"vm snapshot delete {VM} {name}")
        del self.snapshots[name]

    def check_lists(self):
        equal(listed_snapshots(), set(self.snapshots))
        equal({it["id"] for it in listed_trash()}, set(self.trash))
        if self.backups:
            equal(listed(f"backup show {VM}", "id"), set(self.backups))

    def restore_everything(self):
        print("-- every recovery point", flush=True)
        self.resume()
        for name, saved in self.snapshots.items():
            memory = "--with-memory" if saved.memory_note else ""
            self.check_copy(f"vm fork --snapshot {name} {memory} {VM}", saved)
        for entry in listed_trash():
            saved = self.trash[entry["id"]]
            self.check_copy(
                "trash restore {name} --id {id} --as".format(**entry), saved
            )
        for disk in self.detached:
            check_volume(disk.name, disk)
        check_vm(VM, self.state)
        blixard(f"vm delete {VM} --purge")
        for number, saved in self.backups.items():
            self.check_copy(f"backup restore {VM} --id {number} --as", saved)

    def check_copy(self, command, saved):
        name = self.new_name("copy")
        blixard(command, name)
        if isinstance(saved, Disk):
            check_volume(name, saved)
        else:
            check_vm(name, saved)
            blixard(f"vm delete {name} --purge")

    def write_notes(self):
        self.state.memory_note = self.new_name("memory")
        script = f"echo {self.state.memory_note} >/dev/note"
        for disk in self.state.disks:
            disk.note = self.new_name("note")
            # ext4 would flush a file that is truncated and written again.
            script += f"; cd {disk.path}; rm -f note; echo {disk.note} >note"
        guest(VM, script)

    def resume(self):
        if self.is_suspended:
            blixard(f"vm resume {VM}")
            self.is_suspended = False
            check_vm(VM, self.state)

    def adopt_disk_names(self):
        """Blixard chooses the name when it gives the VM a copy of a volume."""
        actual = query(f"vm show {VM}")["spec"]["disks"]
        for disk, it in zip(self.state.disks, actual, strict=True):
            disk.name = it["name"]

    def move_to_trash(self, disk):
        blixard(f"volume delete {disk.name}")
        self.record_deletion(disk.name, deepcopy(disk))

    def record_deletion(self, name, saved):
        newest = max(it["id"] for it in listed_trash() if it["name"] == name)
        self.trash[newest] = saved

    def without_memory(self):
        return State(deepcopy(self.state.disks), self.state.memory_mb)

    def new_name(self, prefix):
        return f"{prefix}{next(self.numbers)}"

    def take(self, items, first=0):
        return items.pop(self.random.randrange(first, len(items)))


def check_vm(name, state):
    paths = [it.path for it in state.disks]
    notes = [it.note for it in state.disks]
    equal(read_notes(name, ["/dev", *paths]), [state.memory_note, *notes])
    mounted = guest(name, "awk '/^.dev.vd.* ext4 / { print $2 }' /proc/mounts")
    equal(sorted(mounted), sorted(paths))
    vm, sizes = query(f"vm show {name}"), volume_sizes()
    actual = [sizes[it["name"]] for it in vm["spec"]["disks"]]
    equal(actual, [it.size_mb for it in state.disks])
    equal(vm["spec"]["memory_mb"], state.memory_mb)
    equal(vm.get("warnings", []), [])
    assert vm["address"], f"{name} is on no network"


def check_volume(name, disk):
    equal(volume_sizes()[name], disk.size_mb)
    blixard(f"volume attach {name} {VM} --mount /check")
    equal(read_notes(VM, ["/check"]), [disk.note])
    blixard(f"volume detach {name}")


def read_notes(vm, paths):
    """Reads from the disks, and not from the guest's page cache."""
    reads = "; ".join(f"cat {it}/note 2>/dev/null || echo" for it in paths)
    return guest(vm, f"sync; echo 3 >/proc/sys/vm/drop_caches; {reads}")


def volume_sizes():
    return {it["name"]: round(it["size_gb"] * 1024) for it in query("volume list")}


def listed_snapshots():
    names = listed(f"vm snapshot list {VM}", "name")
    return {it for it in names if not it.startswith("backup.")}


def listed_trash():
    """Leaves out the purged volumes that only snapshots and backups still keep."""
    return [it for it in query("trash list") if it["is_restorable"]]


def listed(command, field):
    return {it[field] for it in query(command)}


def equal(actual, expected):
    assert actual == expected, f"got {actual} instead of {expected}"


def query(command):
    return json.loads(output("--json", *command.split()))


def guest(vm, script):
    return output("vm", "exec", vm, "--", "sh", "-ec", script).splitlines()


def blixard(command, *arguments):
    print("blixard", command, *arguments, flush=True)
    output(*command.split(), *arguments)


def output(*arguments):
    command = ["blixard", *arguments]
    done = subprocess.run(command, capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, f"{' '.join(command)}: {done.stdout}{done.stderr}"
    return done.stdout


if __name__ == "__main__":
    Run(seed=int(sys.argv[2])).run(count=int(sys.argv[1]))
