"""Follows the counter guests' console files, which stay readable during every fault."""

import collections
import contextlib
import os
import re
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from . import history

LINE = re.compile(rb"@([BTDME]) ([0-9A-F]{8}) ([0-9A-F]{8}) ([0-9A-F]{8})")

# The lines of each VM name, from all nodes, oldest first.
lines = collections.defaultdict(list)


@dataclass(frozen=True)
class Line:
    """counter/main.c describes the kinds. The guest printed it between the two times."""

    after: float
    before: float
    node: str
    kind: str
    boot: int
    first: int
    second: int

    def __str__(self):
        text = f"{self.kind} {self.boot:08X} {self.first} {self.second}"
        return f"[{text} on {self.node} at {history.clock(self.before)}]"


def has_written(vm, since):
    return any(it.kind == "T" and it.after > since for it in lines[vm])


@contextlib.contextmanager
def following():
    stop = threading.Event()
    with ThreadPoolExecutor(1) as pool:
        follower = pool.submit(Follower().run, stop)
        try:
            yield
        finally:
            stop.set()
        follower.result()


class Follower:
    def __init__(self):
        # The open file and its unparsed bytes, by path and inode.
        self.files = {}

    def run(self, stop):
        after = time.time()
        while not stop.wait(0.2):
            # Only a pass that finds nothing shows that no earlier line is unread.
            batch, last_pass = [], time.time()
            while found := list(self.read()):
                batch, last_pass = batch + found, time.time()
            record(batch, after, time.time())
            after = last_pass

    def read(self):
        for path in Path().glob("n?/logs/*.log"):
            with contextlib.suppress(FileNotFoundError):
                if (key := (path, path.stat().st_ino)) not in self.files:
                    self.files[key] = (path.open("rb", buffering=0), bytearray())
        for (path, inode), (file, unparsed) in list(self.files.items()):
            is_deleted = os.fstat(file.fileno()).st_nlink == 0
            unparsed += file.read()
            complete = unparsed.rfind(b"\n") + 1
            for kind, *numbers in LINE.findall(unparsed[:complete]):
                fields = (path.parts[0], kind.decode(), *(int(n, 16) for n in numbers))
                yield path.stem, fields
            del unparsed[:complete]
            if is_deleted:
                file.close()
                del self.files[path, inode]


def record(batch, after, before):
    """If a VM has moved during the batch, its previous node's lines come first."""
    new = [(vm, Line(after, before, *fields)) for vm, fields in batch]
    previous = {vm: lines[vm][-1].node for vm, _ in new if lines[vm]}
    stayed = [(vm, line) for vm, line in new if line.node == previous.get(vm)]
    moved = [(vm, line) for vm, line in new if line.node != previous.get(vm)]
    for vm, line in stayed + moved:
        lines[vm].append(line)
        history.log(f"console of {vm}: {line}")
