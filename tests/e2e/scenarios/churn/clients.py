"""A client sends random commands, each valid for the state that it has just listed.

Clients often choose a VM that another client is working on.
"""

import contextlib
import itertools
import math
import random
import re
import threading
import time
from concurrent.futures import ThreadPoolExecutor

from . import cluster, consoles, guests, history, model, recovery
from .cluster import NODES, new_name
from .history import BLANK, Command, Origin, commands_on
from .model import UNKNOWN
from .settling import is_settled

VMS_MIN, VMS_MAX, VOLUMES_MAX, DISKS_MAX = 3, 6, 4, 4
# The share of commands that prefer a VM that another client is working on.
CONTENTION = 0.3

ANY, RUNNING = {"running", "stopped", "asleep", "suspended"}, {"running"}
# The weight of each action on a VM, and the wanted states that allow it.
VM_ACTIONS = {
    "start": (24, ANY - RUNNING),
    "stop": (2, RUNNING),
    "sleep": (2, RUNNING),
    "suspend": (5, RUNNING),
    "restart": (2, RUNNING),
    "migrate": (7, RUNNING),
    "snapshot": (3, ANY),
    "checkpoint": (3, RUNNING),
    "delete_snapshot": (3, ANY),
    "roll_back": (5, ANY),
    "fork": (7, ANY),
    "label": (5, ANY),
    "resize": (2, ANY),
    "attach": (6, ANY),
    "detach": (5, ANY),
    "grow": (3, ANY),
    "copy_disk": (4, ANY),
    "delete": (4, ANY),
}
OTHER_ACTIONS = {
    "create": 3,
    "restore": 5,
    "purge": 2,
    "back_up": 2,
    "drain": 1,
    "snapshot_volume": 2,
    "delete_volume": 1,
}

claims, claims_lock = [], threading.Lock()
deleted_names = []
sizes_mb = itertools.count(17)


class Skip(Exception):
    """The action has nothing to work on, or another client has claimed it."""


@contextlib.contextmanager
def claim(name, is_shared=False):
    with claims_lock:
        if name in claims and not is_shared:
            raise Skip
        claims.append(name)
    try:
        yield
    finally:
        with claims_lock:
            claims.remove(name)


class Client:
    def __init__(self, seed):
        self.random = random.Random(seed)

    def run(self, is_over):
        while not is_over():
            with contextlib.suppress(cluster.Unavailable, Skip):
                self.step()
            time.sleep(0.2)

    def step(self):
        self.planned = time.time()
        self.vms, self.volumes = model.list_vms(), model.list_volumes()
        weights = OTHER_ACTIONS | {name: it for name, (it, _) in VM_ACTIONS.items()}
        (action,) = self.random.choices(list(weights), weights.values())
        if len(self.vms) < VMS_MIN:
            action = "create"
        if action in ("create", "fork", "restore") and len(self.vms) >= VMS_MAX:
            return
        if action in OTHER_ACTIONS:
            with claim(action, is_shared=action == "create"):
                getattr(self, action)()
        else:
            self.act_on_vm(action)

    def act_on_vm(self, action):
        _, states = VM_ACTIONS[action]
        fit = [it for it in self.vms if it["wanted"] in states and is_settled(it)]
        busy = [it for it in fit if it["name"] in claims]
        idle = [it for it in fit if it not in busy]
        self.vm = self.pick(busy if self.chance(CONTENTION) and busy else idle)
        name = self.vm["name"]
        with claim(name, is_shared=True):
            getattr(self, action)(name)

    def create(self):
        name = new_name(self.pick(["auto", *guests.POLICIES]))
        if self.chance(0.4):
            with contextlib.suppress(IndexError):
                name = deleted_names.pop()
        options = guests.POLICIES[guests.policy_of(name)] + self.maybe(" --network lan")
        words = f"vm create {name} --image counter --memory 32 --disk {name}-b:16M"
        effects = {f"vm/{name}/*": None, f"snapshot/{name}/*": None}
        effects |= vm_effects(
            name, {"wanted": "running", "memory": 32, "disk-count": 2}
        )
        effects[f"volume/{name}-b"] = 16
        self.send("create", f"{words} {options}", [name], effects, origin=BLANK)

    def start(self, vm):
        self.send("start", f"vm start {vm}", [vm], wanted(vm, "running"))

    def stop(self, vm):
        words = f"vm stop {vm}" + self.maybe(" --now")
        self.send("stop", words, [vm], wanted(vm, "stopped"), may_boot=True)

    def sleep(self, vm):
        self.send("sleep", f"vm sleep {vm}", [vm], wanted(vm, "asleep"), may_boot=True)

    def suspend(self, vm):
        self.send("suspend", f"vm suspend {vm}", [vm], wanted(vm, "suspended"))

    def restart(self, vm):
        """A restart passes through the wanted state `stopped`."""
        effects = wanted(vm, UNKNOWN)
        self.send("restart", f"vm restart {vm}", [vm], effects, may_boot=True)

    def migrate(self, vm):
        self.send("migrate", f"vm migrate {vm}", [vm])

    def snapshot(self, vm, has_memory=False):
        name = new_name("snap")
        words = f"vm snapshot create {vm} {name}" + " --with-memory" * has_memory
        key = f"snapshot/{vm}/{name}"
        effects = {key: True, f"{key}/memory": has_memory}
        self.send("snapshot", words, [vm], effects, may_fail=has_unused_disk(vm))

    def checkpoint(self, vm):
        self.snapshot(vm, has_memory=True)

    def delete_snapshot(self, vm):
        name = self.pick(list(recovery.vm_snapshots(vm)))
        key = f"snapshot/{vm}/{name}"
        effects = {key: None, f"{key}/memory": UNKNOWN}
        self.send("delete snapshot", f"vm snapshot delete {vm} {name}", [vm], effects)

    def roll_back(self, vm):
        name, origin = self.pick(list(recovery.vm_snapshots(vm).items()))
        stopped = wanted(vm, "stopped")
        if self.send("stop", f"vm stop {vm} --now", [vm], stopped, may_boot=True):
            effects = {"wanted": "running", "memory": UNKNOWN, "disk*": UNKNOWN}
            effects = vm_effects(vm, effects)
            # The rollback names the snapshot that keeps the replaced state.
            effects[f"snapshot/{vm}/before-restore-*"] = UNKNOWN
            # It also copies the disks that have left the VM, as `NAME-2` and so on.
            effects["volume/*-[0-9]"] = UNKNOWN
            words = f"vm snapshot restore {vm} {name}"
            self.send("rollback", words, [vm], effects, origin=origin)

    def fork(self, vm):
        snapshots = list(recovery.vm_snapshots(vm).items())
        if snapshots and self.chance(0.5):
            point = recovery.snapshot_point(vm, *self.pick(snapshots))
        else:
            has_memory = self.vm["wanted"] == "running" and self.chance(0.6)
            words = f"vm fork {vm} {{new}}" + " --with-memory" * has_memory
            point = recovery.Point(
                words, vm, Origin(vm, time.time(), math.inf, has_memory)
            )
        self.restore_point("fork", point, may_fail=has_unused_disk(vm))

    def label(self, vm):
        """Sets three labels, as a tool that works in parallel does."""

        def set_label(key):
            value = new_name("value")
            effects = {f"vm/{vm}/label/{key}": value}
            self.send("label", f"vm update {vm} -l {key}={value}", [vm], effects)

        with ThreadPoolExecutor(3) as pool:
            list(pool.map(set_label, self.random.sample("abcdef", 3)))

    def resize(self, vm):
        memory = self.pick([32, 40, 48])
        effects = vm_effects(vm, {"memory": memory, "wanted": UNKNOWN})
        words = f"vm update {vm} --memory {memory} --restart"
        self.send("resize", words, [vm], effects, may_boot=True)

    def attach(self, vm):
        """A live attach records the disk first, and removes it if a later step fails."""
        if len(self.vm["spec"]["disks"]) < DISKS_MAX:
            disk = self.pick(self.free_volumes())
            effects = vm_effects(vm, {f"disk/{disk}": True, "disk-count": UNKNOWN})
            undo = vm_effects(vm, {f"disk/{disk}": None})
            self.change_disk("attach", f"{disk} {vm}", disk, effects, undo=undo)

    def detach(self, vm):
        """Without a guest agent, a detach needs a reboot."""
        disk = self.pick(self.vm["spec"]["disks"][2:])["name"]
        effects = vm_effects(vm, {f"disk/{disk}": None, "disk-count": UNKNOWN})
        self.change_disk("detach", disk, disk, effects, must_restart=True)

    def grow(self, vm):
        disks = [it["name"] for it in self.vm["spec"]["disks"]]
        disk = self.pick([it for it in disks if it == f"{vm}-b" or is_standalone(it)])
        size = next(sizes_mb)
        self.change_disk("grow", f"{disk} {size}M", disk, {f"volume/{disk}": size})

    def change_disk(self, verb, arguments, disk, effects, must_restart=False, **more):
        vm, words = self.vm["name"], f"volume {verb} {arguments}"
        if must_restart := must_restart or self.vm["wanted"] == "suspended":
            words += " --restart"
            effects |= wanted(vm, UNKNOWN)
        with claim(disk):
            self.send(verb, words, [vm, disk], effects, may_boot=must_restart, **more)

    def copy_disk(self, vm):
        """Makes a standalone volume with a known count. No guest writes to it."""
        if sum(is_standalone(it["name"]) for it in self.volumes) < VOLUMES_MAX:
            disk = self.vm["spec"]["disks"][1]["name"]
            origin = Origin(vm, time.time(), math.inf)
            words = f"volume create {{new}} --size 16M --from {disk}"
            self.restore_point("copy", recovery.Point(words, vm, origin, is_vm=False))

    def delete(self, vm):
        purge = self.maybe(" --purge", 0.3)
        effects = {f"vm/{vm}/*": None, f"snapshot/{vm}/*": UNKNOWN}
        effects |= {f"volume/{vm}*": UNKNOWN, f"volume/{vm}-b": None}
        with claim(f"{vm}/delete"):
            if self.send("delete", f"vm delete {vm}{purge}", [vm], effects):
                deleted_names.append(vm)

    def restore(self):
        if self.chance(0.5):
            point = recovery.trash_point(self.pick(recovery.restorable("trash list")))
        else:
            point = recovery.backup_point(self.pick(recovery.whole_backups()))
        self.restore_point("restore", point)

    def purge(self):
        item = self.pick(recovery.restorable("trash list"))
        name, words = item["name"], f"trash purge --id {item['id']}"
        if self.send("purge", words, [name]):
            if item["id"] in [it["id"] for it in recovery.restorable("trash list")]:
                history.report(f"`{words}` succeeded, but the item is still there")

    def back_up(self):
        if not self.send("backup", "backup run all", ["*"]):
            return
        backups = cluster.query("backup show")
        saved = {it["name"] for it in backups if it["at_ms"] / 1000 > self.planned}
        for name in {it["name"] for it in self.vms if is_settled(it)} - saved:
            deletions = [it for it in commands_on(name) if it.kind == "delete"]
            if not history.during(deletions, self.planned, time.time()):
                history.report(f"a backup run succeeded without a backup of {name}")

    def drain(self):
        node = self.pick(NODES)
        self.send("drain", f"cluster drain {node}", ["*"])
        self.send("undrain", f"cluster drain {node} --undo", [])

    def snapshot_volume(self):
        volume, name = self.pick(self.free_volumes()), new_name("snap")
        words = f"volume snapshot create {volume} {name}"
        with claim(volume):
            effects = {f"snapshot/{volume}/{name}": True}
            self.send("volume snapshot", words, [volume], effects)

    def delete_volume(self):
        volume = self.pick(self.free_volumes())
        words = f"volume delete {volume}" + self.maybe(" --purge")
        effects = {f"volume/{volume}": None, f"snapshot/{volume}/*": UNKNOWN}
        with claim(volume):
            self.send("delete", words, [volume], effects)

    def free_volumes(self):
        return [it["name"] for it in self.volumes if not it["vm"]]

    def restore_point(self, kind, point, may_fail=False):
        command = point.restore(kind)
        command.planned, command.may_fail = self.planned, may_fail
        cluster.run(command)

    def send(self, kind, words, subjects, effects=None, **details):
        details["planned"] = self.planned
        return cluster.run(
            Command(kind, words, tuple(subjects), effects or {}, **details)
        )

    def pick(self, items):
        if not items:
            raise Skip
        return self.random.choice(items)

    def chance(self, probability):
        return self.random.random() < probability

    def maybe(self, text, probability=0.5):
        return text if self.chance(probability) else ""


def vm_effects(vm, values):
    return {f"vm/{vm}/{key}": value for key, value in values.items()}


def wanted(vm, state):
    return vm_effects(vm, {"wanted": state})


def is_standalone(volume):
    return bool(re.fullmatch(r"data-\d+", volume))


def has_unused_disk(vm):
    """Blixard refuses to copy a VM until it has run with a newly attached disk."""
    attaches = [it for it in commands_on(vm) if it.kind == "attach"]
    return any(not consoles.has_written(vm, it.ended) for it in attaches)
