"""The client of sandbox-reports.sh. Usage: sandbox-reports.py FUNCTION ARGUMENT..."""

import json
import os
import re
import select
import signal
import socket
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import e2b
from e2b import Sandbox, Volume
from sandboxes import LIFETIME, equal, eventually, has_process, listed, output, raises

# The guests are emulated.
SECONDS_MAX = 180
# The name of each template that a check makes.
TEMPLATE = "report"
ATTEMPTS_MAX = 5

SENDER = """
import contextlib, socket, sys, time
sender = socket.socket(type=socket.SOCK_DGRAM)
for _ in range(30_000):
    with contextlib.suppress(OSError):
        sender.sendto(b"x", (sys.argv[1], int(sys.argv[2])))
    time.sleep(0.02)
"""


def create(template="minimal", **options):
    return Sandbox.create(
        template, timeout=LIFETIME, request_timeout=SECONDS_MAX, **options
    )


def create_without_spare(template="minimal"):
    """With an idempotency key, a create neither takes nor prepares a spare."""
    return create(template, idempotency_key=os.urandom(8).hex())


def create_from_spare(template="minimal", **options):
    for _ in range(ATTEMPTS_MAX):
        before = spare_hits()
        box = create(template, **options)
        if spare_hits() > before:
            return box
        box.kill()
        time.sleep(2)
    raise AssertionError(f"no create from `{template}` took a spare")


def save_template(box):
    box.create_snapshot(TEMPLATE, request_timeout=SECONDS_MAX)


def spare_hits():
    curl = ["curl", "-fsS", "--unix-socket", os.environ["BLIXARD_SOCKET"]]
    metrics = subprocess.check_output([*curl, "http://localhost/metrics"], text=True)
    found = re.search(r'spare_requests_total\{result="hit"\} (\d+)', metrics)
    return int(found[1]) if found else 0


def hypervisors():
    """Returns the VM name and PID of each live hypervisor of the node."""
    found = []
    for file in Path("n1/vms").glob("*/pid"):
        name = file.parent.name.split(".")[0]
        try:
            pid = int(file.read_text())
            if name.encode() in Path(f"/proc/{pid}/cmdline").read_bytes():
                found.append((name, pid))
        except (OSError, ValueError):
            continue  # It is starting, or has exited.
    return found


def spare_pids():
    running = hypervisors()
    vms = json.loads(subprocess.check_output(["blixard", "--json", "vm", "list"]))
    return {pid for name, pid in running if all(it["name"] != name for it in vms)}


def clean_up():
    for name in listed():
        Sandbox.kill(name)
    Sandbox.delete_snapshot(TEMPLATE)


def print_new_sandbox():
    print(create().sandbox_id)


def print_file(path):
    print(create_without_spare(TEMPLATE).files.read(path), end="")


def template_update():
    source = create_without_spare()
    source.files.write("version", "first")
    save_template(source)
    others = spare_pids()
    with create_from_spare(TEMPLATE) as box:
        equal(box.files.read("version"), "first")
    source.files.write("version", "second")
    save_template(source)
    for start in create, create_from_spare:
        with start(TEMPLATE) as box:
            equal(box.files.read("version"), "second")
    assert Sandbox.delete_snapshot(TEMPLATE)
    eventually(lambda: spare_pids() <= others)


def concurrent_creates():
    def start(owner):
        box = create(envs={"OWNER": owner}, metadata={"owner": owner})
        began = time.time()
        script = (
            "date +%s; cat /proc/sys/kernel/random/uuid; echo $HOSTNAME $OWNER >>id"
        )
        now, random = output(box, script).split()
        assert began - 3 <= int(now) <= time.time() + 3, (began, now)
        return box, random

    create_from_spare().kill()
    # There is one create more than the node has spares.
    owners, before = ["a", "b", "c"], spare_hits()
    with ThreadPoolExecutor(len(owners)) as pool:
        boxes, randoms = zip(*pool.map(start, owners), strict=True)
    assert spare_hits() > before, "no create took a spare"
    equal(len(set(randoms)), len(owners))
    names = sorted(it.sandbox_id for it in boxes)
    equal(sorted(listed()), names)
    equal(sorted(name for name, _ in hypervisors() if name in names), names)
    for owner, box in zip(owners, boxes, strict=True):
        equal(box.files.read("id"), f"{box.sandbox_id} {owner}\n")
        equal(box.get_info().metadata, {"owner": owner})
        box.kill()
    eventually(lambda: not any(map(has_process, names)))


def spare_policy():
    """A process of the template sends from the moment that a sandbox resumes."""
    receiver = socket.socket(type=socket.SOCK_DGRAM)
    receiver.bind((os.environ["PUBLIC_ADDRESS"], 0))

    def receive():
        count = 0
        while count < 100_000 and select.select([receiver], [], [], 0)[0]:
            count += len(receiver.recv(1))
        return count

    with create_without_spare() as source:
        source.files.write("send.py", SENDER)
        address, port = receiver.getsockname()
        source.commands.run(f"python3 send.py {address} {port}", background=True)
        eventually(receive)
        save_template(source)
    eventually(lambda: not has_process(source.sandbox_id))
    receive()
    with create_from_spare(TEMPLATE, allow_internet_access=False) as box:
        box.commands.run("sleep 2")
    equal(receive(), 0)
    with create_from_spare(TEMPLATE):
        eventually(receive)


def dead_spare():
    with create_without_spare() as source:
        sleeper = source.commands.run("sleep 3000", background=True).pid
        save_template(source)
    others = spare_pids()
    create_from_spare(TEMPLATE).kill()
    # A spare is ready shortly after its hypervisor has started.
    eventually(lambda: len(spare_pids() - others) == 2)
    time.sleep(3)
    for pid in spare_pids() - others:
        os.kill(pid, signal.SIGKILL)
    for _ in range(2):
        with create(TEMPLATE) as box:
            # A sandbox that had booted would lack this process.
            assert sleeper in [it.pid for it in box.commands.list()]


def volume_mount():
    path = "/home/user/test"
    mounts = {path: Volume.create("work")}

    def append(box, line):
        script = f"grep -c ' {path} ' /proc/mounts; stat -c %U:%G {path}"
        equal(output(box, script), "1\nuser:user")
        return output(box, f"cd {path}; echo {line} >>lines; cat lines").split()

    create_from_spare().kill()
    with create(volume_mounts=mounts) as box:
        equal(append(box, "a"), ["a"])
    with create(volume_mounts=mounts) as box:
        with raises(e2b.SandboxException, "cannot be forked or saved"):
            save_template(box)
        equal(append(box, "b"), ["a", "b"])


if __name__ == "__main__":
    # Without this variable, the SDK calls a public service.
    assert "E2B_API_URL" in os.environ, "run sandbox-reports.sh instead"
    globals()[sys.argv[1]](*sys.argv[2:])
