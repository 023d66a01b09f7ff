"""The client of busy-disks.sh, which runs it in a directory with glidefs.toml and s3.json."""

import argparse
import asyncio
import json
import math
import os
import random
import re
import struct
import subprocess
import sys
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from pathlib import Path
from time import monotonic, process_time
from typing import Any

API_PORT, STORE_PORT = 8080, 9000
DISK_BYTES, WRITE_BYTES, WRITE_PERIOD_S = 1 << 30, 16 << 10, 4
HEAVY_BYTES_PER_S, HEAVY_S_MAX = 50e6, 30
SYNC_DELAY_S = 8
CONCURRENT_OPS, CONCURRENT_OPENS = 8, 128
# The first 32 segments become a map, and the others stay in the tail.
TAIL_DRAINS = 45
NBD_READ, NBD_WRITE, NBD_DISCONNECT = range(3)
FAILURES = (OSError, EOFError, RuntimeError, subprocess.SubprocessError)

RESULTS: dict[str, dict[str, Any]] = {}
DISKS: list["Disk"] = []


async def main() -> None:
    """Stops at the first phase that fails, because the server's state is then unknown."""
    selected = [it for it in PHASES if not ARGS.phases or it.__name__ in ARGS.phases]
    quiet = [it for it in selected if it is chains]
    loaded = [it for it in selected if it is not chains]
    SERVER.start()
    try:
        for phase in [control, *quiet, *([load, *loaded] if loaded else [])]:
            await run_phase(phase)
    finally:
        peaks = (it.get("peak_rss_mb", 0) for it in RESULTS.values())
        report("server", peak_rss_mb=max(peaks, default=0))
        if ARGS.json:
            print(json.dumps(RESULTS, indent=2))


async def run_phase(phase: Callable[[], Awaitable[None]]) -> None:
    """Samples the peak RSS during the phase, because an exit or an upgrade resets it."""
    name, started, peak = phase.__name__, monotonic(), 0.0
    print(f"== {name} ({started - STARTED:.0f} s)", file=sys.stderr)
    planned_s = {"lag": ARGS.seconds, "outage": ARGS.outage}.get(name, 0)
    task = asyncio.ensure_future(asyncio.wait_for(phase(), planned_s + ARGS.timeout))
    while not task.done():
        await asyncio.wait([task], timeout=0.1)
        peak = max(peak, SERVER.take_peak_rss_mb())
        if sys.stderr.isatty():
            print(f"{monotonic() - started:.0f} s", end="\r", file=sys.stderr)
    report(name, peak_rss_mb=peak)
    if error := task.exception():
        report(name, failed=repr(error))
        raise error


async def control() -> None:
    await retry(lambda: http("GET", "/healthz"))
    store = json.loads(Path("s3.json").read_text())
    Path("object").write_bytes(os.urandom(WRITE_BYTES))
    curl = (
        "curl -f --no-progress-meter -m 30 -Z --parallel-immediate --parallel-max 16 -o /dev/null -w %{time_total}\\n"
        " --aws-sigv4 aws:amz:us-east-1:s3 -H x-amz-content-sha256:UNSIGNED-PAYLOAD"
        f" -u {store['access_key_id']}:{store['secret_access_key']} {store['endpoint']}/{store['bucket']}/control/[1-200]"
    )
    for name, options in ("put", "-T object"), ("get", ""):
        times = await run(*curl.split(), *options.split())
        report(f"control.{name}", **percentiles(map(float, times.split())))


async def chains() -> None:
    """dependent store requests of forks and of a cached open, before the load starts"""
    for depth in range(1, 8):
        parent = Disk(f"chain{depth - 1}")
        await parent.connect()
        for _ in range(TAIL_DRAINS if depth == 1 else 1):
            await parent.write()
            await drain(parent.name)
        if depth == 1:
            await parent.detach()
            await trace("open_cached", parent.connect())
        if depth in (1, 3, 7):
            await trace(f"fork_{depth}_open", fork(parent.name, f"chain{depth}"))
            await parent.detach()
            await trace(f"fork_{depth}_detached", fork(parent.name, f"leaf{depth}"))
        else:
            await fork(parent.name, f"chain{depth}")
            await parent.detach()
    SERVER.process.terminate()
    await SERVER.exit_code()
    SERVER.start()
    await retry(lambda: http("GET", "/healthz"))
    await trace("fork_8_after_restart", fork("chain7", "leaf8"))


async def trace(name: str, operation: Awaitable[object]) -> None:
    """Waits for background requests first, which would count as part of the chain."""
    before = -1
    while before != (before := await store_requests()):
        await asyncio.sleep(1)
    await store_control("POST", "trace")
    await operation
    traced = await store_control("GET", "trace")
    chain = [
        re.sub(r"vms/nbd/|/[0-9a-f-]{32,}", "", it) for it in traced["longest_chain"]
    ]
    report(
        f"chains.{name}", length=len(chain), requests=traced["requests"], chain=chain
    )


async def load() -> None:
    DISKS.extend(Disk(f"light{it}") for it in range(ARGS.exports))
    seconds = await timed(limited(CONCURRENT_OPENS, (it.connect() for it in DISKS)))
    report("load", exports=len(DISKS), open_s=seconds)
    for disk in DISKS:
        disk.start_writing()
    await asyncio.sleep(WRITE_PERIOD_S + SYNC_DELAY_S)


async def lag() -> None:
    """the steady phase: oldest unpublished write, CPU time and store requests"""

    async def counters() -> list[float]:
        writes = sum(it.writes for it in DISKS)
        return [
            monotonic(),
            writes,
            await store_requests(),
            SERVER.cpu_s(),
            process_time(),
        ]

    before = await counters()
    ages = await oldest_writes(ARGS.seconds)
    seconds, writes, requests, cpu_s, client_s = (
        end - start for start, end in zip(before, await counters(), strict=True)
    )
    minutes = len(DISKS) * seconds / 60
    report("lag", oldest_s=max(ages.values()), bound_s=lag_bound_s())
    report("lag", writes_per_s=writes / seconds, client_cores=client_s / seconds)
    report("lag.per_export_minute", cpu_s=cpu_s / minutes, requests=requests / minutes)


async def heavy() -> None:
    """the oldest unpublished write beside an export that writes 50 MB/s, for up to 30 s"""
    disk, data, written = Disk("heavy"), os.urandom(1 << 20), 0
    await disk.connect()
    started = monotonic()
    polling = asyncio.create_task(oldest_writes(min(ARGS.seconds, HEAVY_S_MAX)))
    while not polling.done():
        await disk.request(NBD_WRITE, written % DISK_BYTES, len(data), data)
        written += len(data)
        await asyncio.sleep(started + written / HEAVY_BYTES_PER_S - monotonic())
    ages = await polling
    report("heavy", oldest_heavy_s=ages.pop("heavy"), oldest_light_s=max(ages.values()))
    report("heavy", mb_per_s=written / 1e6 / (monotonic() - started))
    await disk.detach()


async def ops() -> None:
    """latency of drain, snapshot, fork and live fork, each just after a write"""

    async def sample(operation: Callable[[str], Awaitable[None]], index: int) -> float:
        disk = DISKS[index % len(DISKS)]
        await disk.write()
        return await timed(operation(disk.name))

    for operation in drain, snapshot, fork, live_fork:
        random.shuffle(DISKS)
        samples = (sample(operation, it) for it in range(ARGS.samples))
        seconds = await limited(CONCURRENT_OPS, samples)
        report(f"ops.{operation.__name__}", **percentiles(seconds))


async def burst() -> None:
    """concurrent creates, forks, drains, deletes and purges, without retries"""
    disks = [Disk(f"burst{it}") for it in range(ARGS.burst)]

    async def send(name: str, request: Callable[[str], Awaitable[Any]]) -> list[Disk]:
        """Returns the disks whose request succeeded."""
        started, requests = monotonic(), [request(it.name) for it in disks]
        replies = await asyncio.gather(*requests, return_exceptions=True)
        errors = {n: it for n, it in enumerate(replies) if isinstance(it, Exception)}
        name, seconds = f"burst.{name}", monotonic() - started
        report(name, requests=len(disks), errors=len(errors), seconds=seconds)
        if errors:
            report(name, first_error=repr(errors[min(errors)]))
        return [it for n, it in enumerate(disks) if n not in errors]

    async def each(action: Callable[[Disk], Awaitable[None]]) -> None:
        await limited(CONCURRENT_OPENS, map(action, disks))

    disks = await send("create", lambda it: export("PUT", it, size_gb=1))
    await each(Disk.connect)
    await each(Disk.write)
    forked = await send("fork", lambda it: fork(it, f"{it}-fork"))
    await each(Disk.write)
    await send("drain", drain)
    await each(Disk.disconnect)
    await send("delete", lambda it: export("DELETE", it))
    disks = forked
    await send("purge", lambda it: export("DELETE", f"{it}-fork?purge=true"))
    await finish_purges()


async def finish_purges() -> None:
    """Can miss a failure, because the server lists only its latest operations."""
    started, is_running = monotonic(), True
    errors: dict[str, str] = {}
    while is_running:
        await asyncio.sleep(0.25)
        operations = await http("GET", "/api/operations")
        errors |= {
            it["id"]: it["error"] for it in operations if it["state"] == "failed"
        }
        is_running = any(it["state"] not in ("done", "failed") for it in operations)
    report("burst.purge_operations", errors=len(errors), seconds=monotonic() - started)
    if errors:
        report("burst.purge_operations", first_error=next(iter(errors.values())))


async def restart() -> None:
    """SIGKILL until every export has read its last acknowledged write back"""
    started = monotonic()
    SERVER.process.kill()
    for disk in DISKS:
        disk.writing.cancel()
    await SERVER.exit_code()
    SERVER.start()
    await retry(lambda: http("GET", "/healthz"))
    await asyncio.gather(*(it.resume() for it in DISKS))
    report("restart", served_s=monotonic() - started, verified=len(DISKS))


async def upgrade() -> None:
    """the longest write and the disconnected clients during `glidefs upgrade`"""

    async def longest_write_s() -> float:
        await asyncio.sleep(WRITE_PERIOD_S + 0.5)
        return max([await it.take_longest_write_s() for it in DISKS])

    for disk in DISKS:
        await disk.take_longest_write_s()
    report("upgrade", longest_write_before_s=await longest_write_s())
    seconds = await timed(run("glidefs", "upgrade"))
    report("upgrade", command_s=seconds, longest_write_s=await longest_write_s())
    disconnected = [it for it in DISKS if it.writing.done()]
    report("upgrade", disconnected=len(disconnected))
    await asyncio.gather(*(it.resume() for it in disconnected))


async def outage() -> None:
    """the end of a store outage until the oldest unpublished write is within the bound"""
    await store_control("POST", "faults?outage=1")
    await asyncio.sleep(ARGS.outage)
    await store_control("POST", "faults?outage=0")
    started = monotonic()
    while max((await oldest_writes(1)).values()) > lag_bound_s():
        pass
    report("outage", caught_up_s=monotonic() - started)


async def stop() -> None:
    """SIGTERM until exit 0, while the clients keep writing"""
    started, writers = monotonic(), sum(not it.writing.done() for it in DISKS)
    SERVER.process.terminate()
    code = await SERVER.exit_code()
    report("stop", seconds=monotonic() - started, exit_code=code, writers=writers)
    if code:
        raise RuntimeError(f"the server exited with code {code}")


class Disk:
    """An NBD client with one request in flight."""

    def __init__(self, name: str) -> None:
        self.name, self.lock = name, asyncio.Lock()
        self.writes, self.longest_write_s = 0, 0.0
        self.last_offset, self.last_data = 0, b""

    async def connect(self) -> None:
        """Uses fixed newstyle, NO_ZEROES and EXPORT_NAME."""
        self.reader, self.writer = await asyncio.open_unix_connection("nbd.sock")
        try:
            await self.reader.readexactly(18)
            option = struct.pack(">I8sII", 3, b"IHAVEOPT", 1, len(self.name))
            self.writer.write(option + self.name.encode())
            await self.reader.readexactly(10)
        except FAILURES as error:
            self.writer.close()
            raise RuntimeError(f"the server refused to open {self.name}") from error

    def start_writing(self) -> None:
        self.writing = asyncio.create_task(self.write_until_disconnected())

    async def write_until_disconnected(self) -> None:
        offset_s = random.uniform(0, WRITE_PERIOD_S)
        with suppress(*FAILURES):
            while True:
                await asyncio.sleep((offset_s - monotonic()) % WRITE_PERIOD_S)
                await self.write()

    async def write(self) -> None:
        """Avoids the last acknowledged write, which an unacknowledged one could otherwise replace."""
        step = random.randrange(WRITE_BYTES, DISK_BYTES, WRITE_BYTES)
        async with self.lock:
            offset, data = (
                (self.last_offset + step) % DISK_BYTES,
                os.urandom(WRITE_BYTES),
            )
            seconds = await timed(self.request(NBD_WRITE, offset, len(data), data))
            self.last_offset, self.last_data = offset, data
            self.longest_write_s = max(self.longest_write_s, seconds)
            self.writes += 1

    async def take_longest_write_s(self) -> float:
        async with self.lock:
            seconds, self.longest_write_s = self.longest_write_s, 0
        return seconds

    async def resume(self) -> None:
        self.writer.close()
        await retry(self.connect, pause_s=1)
        if (
            await self.request(NBD_READ, self.last_offset, len(self.last_data))
            != self.last_data
        ):
            raise RuntimeError(f"{self.name} lost its write at {self.last_offset}")
        self.start_writing()

    async def detach(self) -> None:
        await self.disconnect()
        await retry(lambda: export("POST", f"{self.name}/detach"))

    async def disconnect(self) -> None:
        with suppress(EOFError):
            await self.request(NBD_DISCONNECT, 0, 0)
        self.writer.close()

    async def request(
        self, kind: int, offset: int, size: int, data: bytes = b""
    ) -> bytes:
        header = struct.pack(">IHHQQI", 0x25609513, 0, kind, 0, offset, size)
        self.writer.write(header + data)
        _, error, _ = struct.unpack(">IIQ", await self.reader.readexactly(16))
        if error:
            raise RuntimeError(f"{self.name}: NBD error {error}")
        return await self.reader.readexactly(size) if kind == NBD_READ else b""


class Server:
    """The `glidefs run` process. busy-disks.sh kills it on exit."""

    def start(self) -> None:
        with open("n1/logs/glidefs.log", "a") as log:
            self.process = subprocess.Popen(["glidefs", "run"], stdout=log, stderr=log)
        self.proc = Path(f"/proc/{self.process.pid}")

    async def exit_code(self) -> int:
        while (code := self.process.poll()) is None:
            await asyncio.sleep(0.02)
        return code

    def cpu_s(self) -> float:
        user, system = (self.proc / "stat").read_text().split()[13:15]
        return (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")

    def take_peak_rss_mb(self) -> float:
        with suppress(OSError):
            if kib := re.search(r"VmHWM:\s+(\d+)", (self.proc / "status").read_text()):
                (self.proc / "clear_refs").write_text("5")
                return int(kib[1]) * 1024 / 1e6
        return 0


async def oldest_writes(seconds: int) -> dict[str, float]:
    """Each export's highest age of unpublished data, in seconds."""
    ages: dict[str, float] = {}
    deadline = monotonic() + seconds
    while monotonic() < deadline:
        await asyncio.sleep(1)
        for it in await http("GET", "/api/exports"):
            ages[it["name"]] = max(ages.get(it["name"], 0), it["dirty_age_ms"] / 1000)
    if stopped := sum(it.writing.done() for it in DISKS):
        raise RuntimeError(f"{stopped} clients were disconnected or got an error")
    return ages


def lag_bound_s() -> float:
    return 2 * SYNC_DELAY_S + float(RESULTS["control.put"]["p99_s"])


async def drain(name: str) -> None:
    await export("POST", f"{name}/drain")


async def snapshot(name: str) -> None:
    await export("POST", f"{name}/snapshots", name=f"s{os.urandom(8).hex()}")


async def fork(name: str, child: str = "") -> None:
    await export("POST", f"{name}/fork", name=child or f"fork{os.urandom(8).hex()}")


async def live_fork(name: str) -> None:
    child = f"live{os.urandom(8).hex()}"
    if (await export("POST", f"{name}/fork", name=child, wait="local"))["published"]:
        raise RuntimeError(f"the fork of {name} was not live")


async def export(method: str, path: str, **body: object) -> Any:
    return await http(method, f"/api/exports/{path}", json.dumps(body) if body else "")


async def store_requests() -> int:
    counts = await store_control("GET", "faults")
    return sum(counts[it] for it in ("put", "get", "head", "list", "delete"))


async def store_control(method: str, path: str) -> Any:
    return await http(method, f"/test-control/{path}", port=STORE_PORT)


async def http(method: str, path: str, body: str = "", port: int = API_PORT) -> Any:
    """Uses a new connection, and HTTP/1.0 so that the response is never chunked."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    try:
        headers = f"Host: 127.0.0.1:{port}\r\nContent-Length: {len(body)}"
        writer.write(f"{method} {path} HTTP/1.0\r\n{headers}\r\n\r\n{body}".encode())
        status = int((await reader.readuntil(b"\r\n\r\n")).split()[1])
        text = (await reader.read()).decode()
    finally:
        writer.close()
    if status >= 300:
        raise RuntimeError(f"{method} {path}: {status} {text[:300]}")
    return json.loads(text or "null")


async def run(*command: str) -> bytes:
    return await asyncio.to_thread(
        subprocess.check_output, command, timeout=ARGS.timeout
    )


async def retry(attempt: Callable[[], Awaitable[Any]], pause_s: float = 0.1) -> Any:
    """Retries until the server exits or the phase times out."""
    while SERVER.process.poll() is None:
        with suppress(*FAILURES):
            return await attempt()
        await asyncio.sleep(pause_s)
    raise RuntimeError(f"the server exited with code {SERVER.process.returncode}")


async def limited(concurrency: int, jobs: Iterable[Awaitable[Any]]) -> list[Any]:
    pending = iter(jobs)

    async def work() -> list[Any]:
        return [await it for it in pending]

    return sum(await asyncio.gather(*(work() for _ in range(concurrency))), [])


async def timed(job: Awaitable[object]) -> float:
    started = monotonic()
    await job
    return monotonic() - started


def percentiles(seconds: Iterable[float]) -> dict[str, float]:
    ordered = sorted(seconds)
    ranks = {"p50_s": 0.5, "p99_s": 0.99, "max_s": 1}
    return {key: ordered[math.ceil(len(ordered) * it) - 1] for key, it in ranks.items()}


def report(name: str, **values: object) -> None:
    values |= {
        key: float(f"{it:.4g}") for key, it in values.items() if isinstance(it, float)
    }
    RESULTS.setdefault(name, {}).update(values)
    line = "  ".join(f"{key}={it}" for key, it in values.items())
    print(f"{name:24} {line}", file=sys.stderr if ARGS.json else sys.stdout)


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="busy-disks.sh",
        formatter_class=argparse.RawDescriptionHelpFormatter,
        epilog="phases:\n"
        + "\n".join(f"  {it.__name__:9}{it.__doc__}" for it in PHASES),
    )
    parser.add_argument("phases", nargs="*", metavar="PHASE", help="default: all")
    parser.add_argument("--json", action="store_true", help="print JSON")
    for flag, default, text in (
        ("--exports", 1000, "writing exports"),
        ("--seconds", 45, "length of the steady phase"),
        ("--samples", 200, "samples of each operation"),
        ("--burst", 500, "concurrent requests of a burst"),
        ("--outage", 30, "seconds of store outage"),
        ("--timeout", 300, "seconds of waiting after which a phase fails"),
    ):
        parser.add_argument(flag, type=int, default=default, help=f"{text} ({default})")
    arguments = parser.parse_intermixed_args()
    if unknown := set(arguments.phases) - {it.__name__ for it in PHASES}:
        parser.error(f"unknown phase: {', '.join(unknown)}")
    if any(type(it) is int and it < 1 for it in vars(arguments).values()):
        parser.error("numbers must be positive")
    return arguments


PHASES = (chains, lag, heavy, ops, burst, restart, upgrade, outage, stop)
ARGS, SERVER, STARTED = parse_arguments(), Server(), monotonic()
asyncio.run(main())
