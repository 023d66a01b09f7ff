"""Finds the recovery points and their origins, and restores them all.

guests.py checks the data of a restored VM, as it does for every other copy.
"""

import os
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from datetime import datetime

from . import cluster, consoles, guests, history, model
from .history import Command, Origin, commands_on, during
from .model import UNKNOWN

CONCURRENT_RESTORES = 3
COPY = os.environ["STORE_URL"] + "-copy"


@dataclass
class Point:
    # The command that restores it under the name `{new}`.
    words: str
    subject: str
    origin: Origin
    is_vm: bool = True
    # Whether a restore brings back every disk that the VM had.
    has_all_disks: bool = False

    def restore(self, kind):
        """Returns the command, whose first subject is the new VM or volume."""
        prefix = guests.policy_of(self.origin.name) if self.is_vm else "data"
        new = cluster.new_name(prefix)
        effects = {f"volume/{new}*": UNKNOWN}
        if self.is_vm:
            effects |= {f"vm/{new}/*": UNKNOWN, f"vm/{new}/wanted": "running"}
        # A restored VM takes back the free volumes that were not saved with it.
        volumes = ["*data-*"] if self.is_vm and " restore " in self.words else []
        subjects = (new, self.subject, *volumes)
        words = self.words.format(new=new)
        return Command(kind, words, subjects, effects, self.origin)


def snapshot_origin(snapshot):
    """A snapshot follows its VM through the trash, so only its name identifies it."""
    name = snapshot["name"]
    taken = [it for it in history.commands if it.kind == "snapshot"]
    taken = [it for it in taken if name in it.words.split()]
    if not taken:
        at = datetime.fromisoformat(snapshot["taken_at"]).timestamp()
        rollbacks = [it for it in history.commands if it.kind == "rollback"]
        taken = during(rollbacks, at, at + 1)
    if len(taken) != 1:
        return None
    (command,) = taken
    ended, has_memory = min(command.over, time.time()), snapshot.get("has_memory")
    return Origin(command.subjects[0], command.began, ended, bool(has_memory))


def vm_snapshots(vm):
    """Maps names to origins, for the clients' snapshots and those of rollbacks."""
    listed = model.list_snapshots("vm", vm)
    ours = [it for it in listed if it["name"].startswith(("snap-", "before-restore-"))]
    origins = {it["name"]: snapshot_origin(it) for it in ours}
    return {name: origin for name, origin in origins.items() if origin}


def snapshot_point(vm, name, origin):
    memory = "--with-memory" * origin.has_memory
    words = f"vm fork {vm} {{new}} --snapshot {name} {memory}"
    return Point(words, vm, origin, has_all_disks=True)


def whole_backups():
    """Reports the listed backups that lack disks, and returns the others."""
    whole = []
    for item in restorable("backup show"):
        name = item["name"]
        if not item["is_vm"] or has_all_disks(item):
            whole.append(item)
        else:
            text = f"backup {item['id']} of {name} has only {item['disks']}"
            history.report(text)
    return whole


def has_all_disks(item):
    origin, count = backup_origin(item), len(item["disks"])
    key = f"vm/{origin.name}/disk-count"
    return model.allows(key, count, origin.began, origin.ended)


def backup_origin(item):
    """A backup's time is that of its record, which follows its snapshots."""
    at = item["at_ms"] / 1000
    runs = [it for it in history.commands if it.kind == "backup" and it.began < at]
    began = (during(runs, at, at) or runs[-1:])[0].began
    return Origin(item["name"], began, at, item["has_memory"])


def backup_point(item):
    origin = backup_origin(item)
    point = catalog_point("backup", item, origin)
    point.has_all_disks = item["is_vm"] and has_all_disks(item)
    return point


def trash_point(item):
    """The item may be the salvage of a deleted VM."""
    at = item["at_ms"] / 1000
    origin = Origin(item["name"], at, at + guests.FENCED_AFTER)
    return catalog_point("trash", item, origin)


def salvage_point(item):
    at = item["at_ms"] / 1000
    point = catalog_point(
        "salvage", item, Origin(item["name"], at, at, is_salvage=True)
    )
    point.words += " --boot"
    return point


def catalog_point(source, item, origin):
    name, at = item["name"], item["at_ms"] / 1000
    words = f"{source} restore {name} --id {item['id']} --as {{new}}"
    # Salvage follows its VM through the trash, and takes the VM's new name.
    for command in commands_on(name):
        if command.words.startswith("trash restore") and command.began > at:
            origin = replace(origin, name=command.origin.name)
    return Point(words, name, origin, item["is_vm"])


def restore_everything():
    history.log("restoring every recovery point")
    vms = [it["name"] for it in model.list_vms() if it["wanted"] != "deleted"]
    points = [it for vm in vms for it in snapshot_points(vm)] + volume_points()
    backups = [backup_point(it) for it in settled_backups()]
    points += backups
    points += [replace(it, words=f"{it.words} --from-copy all") for it in backups]
    points += [salvage_point(it) for it in restorable("salvage list")]
    with ThreadPoolExecutor(CONCURRENT_RESTORES) as pool:
        list(pool.map(check, points))
    # A restore from the trash changes the other lists, and can take volumes.
    trash = restorable("trash list")
    check_deletions(trash)
    for item in trash:
        if item["id"] in [it["id"] for it in restorable("trash list")]:
            check(trash_point(item))


def settled_backups():
    """Copies them first, because a fault may have interrupted the last copy."""
    # A run outlives the command that requested it, and prunes backups when it happens.
    for problem in cluster.remaining(unfinished_runs):
        history.report(f"a backup run does not finish: {problem}")
    cluster.require(f"backup create copy --keep 0 --schedule @yearly --copy-to {COPY}")
    cluster.require("backup run copy")
    cluster.require("backup delete copy")
    return whole_backups()


def unfinished_runs():
    """The policies with a requested run that is waiting or in progress."""
    return [
        it["name"]
        for it in cluster.query("backup list")
        if it["requested"] > (it.get("last") or {}).get("handled", 0)
    ]


def check_deletions(trash):
    """A deleted VM or volume is in the trash, unless a command has taken it out."""
    for delete in history.commands:
        if delete.kind != "delete" or delete.exit_code or "--purge" in delete.words:
            continue
        name = delete.subjects[0]
        later = during(history.commands, delete.began, time.time())
        if any(it.words.startswith("trash") and name in it.subjects for it in later):
            continue
        times = [it["at_ms"] / 1000 for it in trash if it["name"] == name]
        if not any(delete.overlaps(at, at) for at in times):
            history.report(f"the trash has nothing of {delete}")


def restorable(words):
    return [it for it in cluster.query(words) if it["is_restorable"]]


def snapshot_points(vm):
    for snapshot in model.list_snapshots("vm", vm):
        name = snapshot["name"]
        if name.startswith("fork-"):
            history.report(f"{vm} keeps the snapshot {name}")
        elif not name.startswith("backup."):
            origin = snapshot_origin(snapshot)
            yield snapshot_point(vm, name, origin or Origin(vm, 0, time.time()))


def volume_points():
    """The standalone volumes, which never change, and their snapshots."""
    points = []
    for volume in [it["name"] for it in model.list_volumes()]:
        if commands_on(volume) and guests.policy_of(volume) == "data":
            snapshots = [it["name"] for it in model.list_snapshots("volume", volume)]
            sources = [f"{volume}@{it}" for it in snapshots if it.startswith("snap-")]
            origin = Origin(volume, time.time(), time.time())
            points += [
                Point(f"volume create {{new}} --from {it}", volume, origin, is_vm=False)
                for it in [volume, *sources]
            ]
    return points


def check(point):
    history.totals["recovery points"] += 1
    command = point.restore("check")
    new = command.subjects[0]
    if not cluster.run(command):
        problem = f"it does not restore: {command}"
    else:
        problem = vm_problem(new, point) if point.is_vm else volume_problem(new, point)
    if problem:
        history.report(f"`{command.words}`: {problem}")
    # leftovers.py deals with a VM or volume that this fails to delete.
    delete(new, "vm" if point.is_vm else "volume")


def vm_problem(vm, point):
    spec, origin = cluster.query(f"vm show {vm}")["spec"], point.origin
    settings = {"memory": spec["memory_mb"]}
    if point.has_all_disks:
        settings["disk-count"] = len(spec["disks"])
    # The model forgets a VM as soon as its deletion has begun.
    commands = during(commands_on(origin.name), origin.began, origin.began)
    began = min([origin.began, *(it.began for it in commands if it.kind == "delete")])
    for key, value in settings.items():
        if not model.allows(f"vm/{origin.name}/{key}", value, began, origin.ended):
            return f"its {key} is {value}, unlike that of {origin.name} at the time"
    if cluster.remaining(lambda: len(guests.progress(vm)) < 2):
        return "its guest does not run"
    return None


def volume_problem(volume, point):
    """Boots a guest with the volume as its second disk, to read the count."""
    reader = cluster.new_name("reader")
    words = f"vm create {reader} --image counter --memory 32 --disk {volume}"
    create = Command("check", words, (reader,))
    is_read = cluster.run(create) and not cluster.remaining(
        lambda: not guests.progress(reader)
    )
    delete(reader, "vm")
    if not is_read:
        return f"no guest can read it: {create} {consoles.lines[reader][:1]}"
    count = guests.progress(reader)[0].second
    expected = {count for _, count in guests.states(point.origin)}
    if expected and count not in expected:
        return f"it has the count {count}, where {guests.span(expected)} was expected"
    return None


def delete(name, kind):
    effects = {f"vm/{name}/*": None, f"volume/{name}*": UNKNOWN}
    cluster.run(Command("check", f"{kind} delete {name} --purge", (name,), effects))
