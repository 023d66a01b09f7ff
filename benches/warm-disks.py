"""The parts of warm-disks.sh that need only GlideFS. It runs this in the bucket's directory."""

import itertools
import json
import math
import os
import random
import shutil
import subprocess
import sys
import urllib.error
import urllib.request
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from threading import Event
from time import monotonic, sleep
from typing import Any

import nbd

PAGE, MIB, GIB = 4096, 1 << 20, 1 << 30
MISSED_MAX, PREFETCHED_MAX, FORKS_BYTES_MAX = 0.05, 1.25, 1.1
WAIT_S_MAX, QUIET_S = 300, 1.5
# A change of the hot set is stored after 10 s.
HINT_WAIT_S = 20
# GlideFS takes the first 32 MiB of reads for the boot.
BOOT_BYTES = 33 * MIB

MISSED: list[str] = []


def moves() -> None:
    for layout in "sequential", "aged":
        Moves(layout).run()


class Moves:
    """One volume that moves from one empty node to the next. It is larger than their caches."""

    DATA_BYTES, CACHE_GIB, HOT_PAGES, LATER_HOT_PAGES = 512 * MIB, 0.4, 300, 100

    def __init__(self, layout: str) -> None:
        self.layout = self.name = layout
        self.pages = random.Random(1).sample(
            range(self.DATA_BYTES // PAGE), self.HOT_PAGES + self.LATER_HOT_PAGES
        )
        self.hot: list[int] = []
        # The bytes that nodes fetched when the hot pages were first read, including the map.
        self.demanded = 0
        self.holes = itertools.count(GIB, BOOT_BYTES)

    def run(self) -> None:
        self.write()
        self.wake()
        self.learn(self.HOT_PAGES)
        self.release()
        self.measure("wake", self.wake())

        self.release()
        self.wake()
        self.release()
        self.measure("second move, after a stay without hot reads", self.wake())
        self.measure("migration", self.migrate())
        self.measure("failover", self.fail_over())

        self.disk.scan(self.DATA_BYTES)
        self.release()
        self.measure("wake, after a scan on the source", self.wake())

        self.node.post(f"{self.name}/snapshots", name="warm")
        parent, self.name = self.name, f"{self.name}-fork"
        self.release()
        self.measure("fork", self.wake(fork_of=f"{parent}@warm"))

        self.release()
        prefetched = self.wake()
        self.disk.scan(self.DATA_BYTES)
        self.measure("wake, and a scan on the target", prefetched)
        self.node.destroy()

    def write(self) -> None:
        self.node = Node(cache_gib=2)
        self.disk = self.node.create(self.name, 2 * GIB)
        self.disk.fill(self.DATA_BYTES)
        # Sixteen syncs overwrite a quarter of the pages.
        pages = range(self.DATA_BYTES // PAGE)
        for sync in range(16 if self.layout == "aged" else 0):
            self.node.post(f"{self.name}/drain")
            chosen = random.Random(100 + sync).sample(pages, len(pages) // 64)
            self.disk.write((page * PAGE, PAGE) for page in chosen)
        self.release()

    def release(self) -> None:
        self.disk.detach()
        self.node.destroy()

    def wake(self, fork_of: str = "") -> int:
        self.node = Node(self.CACHE_GIB)
        if fork_of:
            self.node.glidefs("fork", fork_of, self.name)
        return self.connect()

    def migrate(self) -> int:
        source, self.node = self.node, Node(self.CACHE_GIB)
        source.post(f"{self.name}/drain")
        self.node.post(f"{self.name}/prepare")
        wait(lambda: self.node.export(self.name)["warm"]["state"] != "running")
        self.node.post(f"{self.name}/promote", generation=1)
        source.destroy()
        return self.connect()

    def fail_over(self) -> int:
        """The later hot pages reach the store only through the periodic write."""
        stored = hints(self.name)
        self.learn(self.LATER_HOT_PAGES)
        with suppress(TimeoutError):
            wait(lambda: hints(self.name) != stored, HINT_WAIT_S)
        self.node.destroy()
        self.node = Node(self.CACHE_GIB)
        self.node.force_promote(self.name)
        return self.connect()

    def connect(self) -> int:
        """Returns the bytes that the node has received when its prefetch ends."""
        self.disk = Disk(self.node, self.name)
        prefetched = self.node.await_prefetch([self.name])
        # The boot reads a new hole, so that no boot object has the hot pages.
        self.disk.scan(BOOT_BYTES, start=next(self.holes))
        return prefetched

    def learn(self, count: int) -> None:
        new, before = self.pages[len(self.hot) :][:count], self.node.received()
        for _ in range(3):
            self.disk.read_pages(new)
        self.demanded += self.node.received() - before
        self.hot += new

    def measure(self, move: str, prefetched: int) -> None:
        missed = self.disk.read_pages(self.hot)
        ratio = prefetched / self.demanded
        report(
            missed <= MISSED_MAX * len(self.hot) and ratio <= PREFETCHED_MAX,
            layout=self.layout,
            move=move,
            hot_pages=len(self.hot),
            missed_pages=missed,
            demanded_mib=self.demanded / MIB,
            prefetched_mib=prefetched / MIB,
            ratio=ratio,
        )


def idle() -> None:
    """Four connected disks. Three stay idle, and one keeps reading the same cached pages."""
    seconds, pages = int(os.getenv("IDLE_S", "60")), range(0, 4096, 64)
    node = Node(cache_gib=1)
    disks = [node.create(it, 16 * MIB) for it in ("woken", "whole", "read", "reading")]
    for disk in disks:
        disk.fill(16 * MIB)
    for _ in range(3):
        disks[0].read_pages(pages)
    for disk in disks:
        disk.detach()
    node.destroy()

    node = Node(cache_gib=1)
    disks = [Disk(node, it.name) for it in disks]
    node.glidefs("export", "cached", "whole", "--whole")
    for disk in disks[2:] * 3:
        disk.read_pages(pages)
    node.await_prefetch([it.name for it in disks])
    wait(lambda: hints("read") and hints("reading"))
    sleep(QUIET_S)
    before = store_requests()
    for _ in range(seconds):
        disks[3].read_pages(pages)
        sleep(1)
    requests = store_requests() - before
    report(requests == 0, disks=len(disks), seconds=seconds, requests=requests)


def shards() -> None:
    large_disk()
    for boot_bytes in 0, 16 * MIB:
        forks(boot_bytes)


def large_disk() -> None:
    node = Node(cache_gib=2, shards=8)
    disk = node.create("large", GIB)
    disk.fill(GIB)
    node.post("large/drain")
    for history in "written here", "written elsewhere":
        shares = []
        for _ in range(3):
            before, offsets = node.received(), range(0, GIB, 128 << 10)
            disk.read((it, 128 << 10) for it in random.sample(offsets, len(offsets)))
            shares.append(round((node.received() - before) / GIB, 4))
        report(
            max(shares[1:]) <= MISSED_MAX,
            load=f"a disk of half the cache's size, {history}",
            fetched_share_by_pass=shares,
        )
        disk.detach()
        node.destroy()
        if history == "written here":
            node = Node(cache_gib=2, shards=8)
            disk = Disk(node, "large")


def forks(boot_bytes: int) -> None:
    """Each fork reads the whole image, starting with its boot range."""
    image, image_bytes = f"image{boot_bytes // MIB}", 32 * MIB
    node = Node(cache_gib=1)
    disk = node.create(image, image_bytes)
    disk.fill(image_bytes)
    disk.detach()
    disk = Disk(node, image)
    disk.scan(boot_bytes)
    node.post(f"{image}/drain")
    node.post(f"{image}/snapshots", name="v1")
    disk.detach()
    node.destroy()

    def received(count: int) -> int:
        node, names = Node(2, shards=8), [f"{image}-{count}-{n}" for n in range(count)]
        each(names, lambda it: node.glidefs("fork", f"{image}@v1", it))
        each(names, lambda it: Disk(node, it).scan(image_bytes))
        total = node.await_prefetch(names)
        has_boot = any(node.export(it)["io"]["woken_bytes"] for it in names)
        assert has_boot == bool(boot_bytes), f"boot object used: {has_boot}"
        node.destroy()
        return total

    one, many = received(1), received(32)
    report(
        many <= FORKS_BYTES_MAX * one,
        load=f"32 forks, with a boot object of {boot_bytes // MIB} MiB",
        one_fork_mib=one / MIB,
        all_forks_mib=many / MIB,
        ratio=many / one,
    )


def crowd() -> None:
    """A node with many disks fails, and an empty one takes them all. Each client then reads a cold page every 3 s."""
    names = [f"disk{it}" for it in range(int(os.getenv("CROWD", "200")))]
    # Separate extents, so that each hot page needs a request of its own.
    extents = range(0, 64 * 8, 8)
    hot, cold = extents[::4], extents[2::4]
    node = Node(cache_gib=8)

    def prepare(name: str) -> None:
        disk = node.create(name, 16 * MIB)
        disk.write((page * PAGE, 4 * PAGE) for page in extents)
        node.post(f"{name}/drain")
        for _ in range(2):
            disk.read((page * PAGE, PAGE) for page in hot)
        # An export without a client would close, and store a boot object.
        connected.append(disk)

    connected: list[Disk] = []
    each(names, prepare)
    wait(lambda: all(map(hints, names)))
    node.destroy()

    seconds = take_over(names, hot, cold, None)
    for name in names:
        shutil.rmtree(f"store/nbd/{name}/hint")
    take_over(names, hot, cold, seconds)


def take_over(
    names: list[str], hot: range, cold: range, control_s: float | None
) -> float:
    """The clients read until the prefetch ends, or for as long in the control. Returns that time."""
    node, stop, started = Node(cache_gib=8), Event(), monotonic()
    opens: list[float] = []
    misses: list[float] = []

    def client(name: str) -> Disk:
        node.force_promote(name)
        disk = Disk(node, name)
        opens.append(monotonic() - started)
        for page in cold:
            if stop.wait(random.uniform(1, 5)):
                break
            before = monotonic()
            disk.handle.pread(PAGE, page * PAGE)
            misses.append(monotonic() - before)
        return disk

    def warmed() -> int:
        return sum(it["io"]["warmed_bytes"] for it in node.request("/api/exports"))

    def is_warm() -> bool:
        before = warmed()
        sleep(QUIET_S)
        return len(opens) == len(names) and before == warmed()

    with ThreadPoolExecutor(len(names)) as pool:
        clients = pool.map(client, names)
        try:
            if control_s:
                sleep(control_s)
            else:
                wait(is_warm)
        finally:
            stop.set()
        seconds, disks = monotonic() - started, list(clients)
    result = {
        "hints": not control_s,
        "disks": len(names),
        "seconds": seconds,
        "prefetched_mib": warmed() / MIB,
        "open_ms": percentiles(opens),
        "reads": len(misses),
        "read_ms": percentiles(misses),
    }
    node.await_prefetch(names)
    missed = sum(each(disks, lambda it: it.read_pages(hot)))
    share = missed / len(names) / len(hot)
    report(bool(control_s) or share <= MISSED_MAX, **result, hot_missed_share=share)
    node.destroy()
    return seconds


class Node:
    """A GlideFS server with an empty cache. warm-disks.sh kills those that are left."""

    numbers: Iterator[int] = itertools.count(1)

    def __init__(self, cache_gib: float, shards: int = 1) -> None:
        number = next(self.numbers)
        self.directory = Path(f"n{number}").absolute()
        self.api = f"http://127.0.0.1:{8000 + number}"
        (self.directory / "logs").mkdir(parents=True)
        config = self.directory / "glidefs.toml"
        config.write_text(f"""
cache = {{ dir = "{self.directory}/cache", disk_size_gb = {cache_gib}, shards = {shards} }}
storage = {{ url = "{os.environ["STORE_URL"]}", encryption_password = "warm disks benchmark" }}
servers.nbd.unix_socket = "{self.directory}/nbd.sock"
servers.api.address = "{self.api.removeprefix("http://")}"
aws.allow_http = true
""")
        with open(self.directory / "logs/glidefs.log", "w") as log:
            command = ["glidefs", "run", "-c", config]
            self.process = subprocess.Popen(command, stdout=log, stderr=log)
        wait(self.is_up)

    def is_up(self) -> bool:
        assert self.process.poll() is None, f"{self.directory.name} has exited"
        with suppress(OSError, RuntimeError):
            return self.request("/api/exports") is not None
        return False

    def destroy(self) -> None:
        self.process.kill()
        self.process.wait()
        shutil.rmtree(self.directory / "cache")

    def create(self, name: str, size: int) -> "Disk":
        self.request(f"/api/exports/{name}", "PUT", size_gb=size / GIB)
        return Disk(self, name)

    def force_promote(self, name: str) -> None:
        epoch = self.export(name)["epoch"]
        self.post(f"{name}/promote", force=True, expected_epoch=epoch)

    def await_prefetch(self, names: list[str]) -> int:
        """Returns the bytes received until then. A cache report makes requests, so it only confirms the end."""
        deadline = monotonic() + WAIT_S_MAX
        while monotonic() < deadline:
            received = self.received()
            sleep(QUIET_S)
            if received == self.received() and not any(
                each(names, self.is_prefetching, threads=8)
            ):
                return received
        raise TimeoutError("the prefetch has not ended")

    def is_prefetching(self, name: str) -> bool:
        progress = self.export(f"{name}/cache").get("prefetch")
        return bool(progress) and progress["state"] == "running"

    def received(self) -> int:
        lines = fetch(f"{self.api}/metrics").splitlines()
        name = "glidefs_store_received_bytes_total"
        return int(sum(float(it.split()[-1]) for it in lines if it.startswith(name)))

    def export(self, path: str) -> Any:
        return self.request(f"/api/exports/{path}")

    def post(self, path: str, **body: object) -> None:
        self.request(f"/api/exports/{path}", "POST", **body)

    def request(self, path: str, method: str = "GET", **body: object) -> Any:
        return json.loads(fetch(self.api + path, method, **body) or "null")

    def glidefs(self, *arguments: str) -> None:
        command = ["glidefs", *arguments, "--api", self.api]
        subprocess.run(
            command, check=True, stdout=subprocess.DEVNULL, timeout=WAIT_S_MAX
        )


class Disk:
    """An NBD connection. Each written page is random, except that it starts with its offset."""

    DEPTH = 8

    def __init__(self, node: Node, name: str) -> None:
        self.node, self.name, self.handle = node, name, nbd.NBD()
        self.handle.connect_uri(f"nbd+unix:///{name}?socket={node.directory}/nbd.sock")

    def fill(self, size: int) -> None:
        self.write((it, MIB) for it in range(0, size, MIB))

    def scan(self, size: int, start: int = 0) -> None:
        self.read((it, MIB) for it in range(start, start + size, MIB))

    def write(self, ranges: Iterable[tuple[int, int]]) -> None:
        for offset, size in ranges:
            pages = range(offset, offset + size, PAGE)
            data = (it.to_bytes(8, "big") + os.urandom(PAGE - 8) for it in pages)
            self.handle.pwrite(b"".join(data), offset)

    def read(self, ranges: Iterable[tuple[int, int]]) -> None:
        pending: list[int] = []

        def await_fewer(count: int) -> None:
            while len(pending) >= count:
                self.handle.poll(-1)
                is_done = self.handle.aio_command_completed
                pending[:] = itertools.filterfalse(is_done, pending)

        for offset, size in ranges:
            await_fewer(self.DEPTH)
            pending.append(self.handle.aio_pread(nbd.Buffer(size), offset))
        await_fewer(1)

    def read_pages(self, pages: Iterable[int]) -> int:
        """Checks one page after another, and returns how many missed the cache."""
        before = self.node.export(self.name)["io"]["miss_pages"]
        for page in pages:
            found = int.from_bytes(self.handle.pread(PAGE, page * PAGE)[:8], "big")
            assert found == page * PAGE, f"page {page} of {self.name} has wrong data"
        return self.node.export(self.name)["io"]["miss_pages"] - before

    def detach(self) -> None:
        self.handle.shutdown()
        wait(lambda: self.node.export(self.name)["clients"] == 0)
        self.node.post(f"{self.name}/detach")


def hints(name: str) -> list[bytes]:
    return [it.read_bytes() for it in Path(f"store/nbd/{name}/hint").glob("*")]


def store_requests() -> int:
    counts = json.loads(fetch(f"{os.environ['AWS_ENDPOINT_URL']}/test-control/faults"))
    return sum(counts[it] for it in ("put", "get", "head", "list", "delete"))


def fetch(url: str, method: str = "GET", **body: object) -> str:
    data = json.dumps(body).encode() if body else None
    headers = {"Content-Type": "application/json"}
    request = urllib.request.Request(url, data, headers, method=method)
    try:
        with urllib.request.urlopen(request, timeout=WAIT_S_MAX) as response:
            return response.read().decode()
    except urllib.error.HTTPError as error:
        raise RuntimeError(f"{method} {url}: {error.read().decode()}") from None


def wait(is_done: Callable[[], object], seconds: float = WAIT_S_MAX) -> None:
    deadline = monotonic() + seconds
    while not is_done():
        if monotonic() > deadline:
            raise TimeoutError(f"waited for {seconds} s")
        sleep(0.1)


def each(items: list[Any], act: Callable[[Any], Any], threads: int = 32) -> list[Any]:
    with ThreadPoolExecutor(threads) as pool:
        return list(pool.map(act, items))


def percentiles(seconds: list[float]) -> dict[str, int]:
    ordered, ranks = sorted(seconds), {"p50": 0.5, "p99": 0.99, "max": 1}
    at = {key: math.ceil(len(ordered) * it) - 1 for key, it in ranks.items()}
    return {key: round(ordered[it] * 1000) for key, it in at.items()}


def report(is_met: bool, **values: object) -> None:
    rounded = {key: round(it, 3) for key, it in values.items() if type(it) is float}
    line = json.dumps({"part": sys.argv[1], **values, **rounded, "is_met": is_met})
    print(line)
    if not is_met:
        MISSED.append(line)


{it.__name__: it for it in (moves, idle, shards, crowd)}[sys.argv[1]]()
sys.exit(bool(MISSED))
