"""The client of large-cluster.sh, which runs it in the cluster's directory: large-cluster.py COUNT PART."""

import asyncio
import http.client
import json
import re
import socket
import ssl
import subprocess
import sys
import time
from collections import Counter
from pathlib import Path
from statistics import median

COUNT = int(sys.argv[1])
CONNECTIONS = 512
PIPELINED_VMS = 8
SAMPLES = 11
# Leaves room below the cluster's limit for the timed creates.
FILLED = COUNT - SAMPLES
TLS = ssl.create_default_context(cafile="ca.pem")
TLS.check_hostname = False  # The certificate has the node's ID, not its address.
TLS.load_cert_chain("node.pem")


async def fill():
    await set_draining(True)
    started = await propose_for_each(
        FILLED, lambda name: [{"create": {"spec": spec(name)}}, want(name, "stopped")]
    )
    print(
        f"filled in {time.monotonic() - started:.1f} s: {api('/v1/vm-counts').strip()}"
    )


async def requests():
    def timed(path, body=None):
        started = time.monotonic()
        api(path, body, LEADER)
        return (time.monotonic() - started) * 1000

    await set_draining(True)
    paths = "whoami vms?limit=100 volumes?limit=100 warmth?limit=100 vms?limit=100&search=999 vm-counts nodes namespaces"
    paths = [f"/v1/{it}" for it in paths.split()] + ["/metrics"]
    rows = {path: median(timed(path) for _ in range(SAMPLES)) for path in paths}
    subprocess.check_output(
        ["blixard", "namespace", "set", "default", "--vms", str(COUNT)]
    )
    Path("kernel").touch()
    names = [vm_name(it) for it in range(FILLED, COUNT)]
    rows["create under a quota"] = median(timed("/v1/vms", spec(it)) for it in names)
    await propose(await connect(), [want(it, "stopped") for it in names])
    Path("kernel").unlink()
    for what, ms in rows.items():
        print(f"{what:32} {ms:8.1f} ms {ms / rows['/v1/whoami']:7.1f}x")


async def snapshot():
    """Each serial write is one log entry. The slow writes cover a snapshot that starts at the last entry."""
    peer, before = await connect(), backups()
    writes = [await timed_write(peer, 0) for _ in range(max(5000, COUNT // 20))]
    writes += [await timed_write(peer, 0.05) for _ in range(40 + COUNT // 2000)]
    report_stall(writes)
    print(f"at least {len(backups() - before)} state backups overlapped")


async def backup():
    """A backup is named after its revision, so it started just after the last write that it includes."""
    peer, writes, seen = await connect(), [], backups()

    async def write():
        for _ in range(20_000):
            writes.append(await timed_write(peer, 0.05))

    writer = asyncio.create_task(write())
    while not writer.done():
        await asyncio.sleep(0.25)
        if new := await asyncio.to_thread(backups) - seen:
            ended = time.monotonic()
            seen |= new
            if included := [it for it in writes if it["revision"] <= max(new)]:
                print(f"backup in at most {ended - included[-1]['at']:.1f} s")
                await asyncio.sleep(1)
                return report_stall(writes[len(included) - 1 :])
    await writer
    print(f"n{LEADER} finished no state backup")


async def wakes():
    await set_draining(False)
    count = min(1000, FILLED)
    started = await propose_for_each(count, lambda name: [want(name, "running")])
    print(f"{count} starts committed in {time.monotonic() - started:.2f} s")
    outcomes = {}
    while len(outcomes) < count and time.monotonic() - started < 300:
        await asyncio.sleep(0.2)
        for vm in json.loads(api(f"/v1/vms?limit={count}")):
            if outcome := "placed" if vm.get("node") else vm.get("why"):
                outcomes.setdefault(vm["name"], re.sub(r"\d+", "N", outcome))
    print(
        f"{len(outcomes)} had a node or a reason after {time.monotonic() - started:.2f} s"
    )
    for outcome, vms in Counter(outcomes.values()).most_common(5):
        print(f"{vms:6} {outcome}")


def vm_name(index):
    return f"vm-{index:07}"


def spec(name):
    return {"name": name, "kernel": KERNEL, "disks": [{"name": name}]}


def want(name, wanted):
    return {"want": {"vm": name, "wanted": wanted}}


async def set_draining(is_draining):
    """Draining nodes get no VM between its create and its stop."""
    await propose(
        await connect(),
        [{"drain": {"node": it["id"], "is_draining": is_draining}} for it in NODES],
    )


async def timed_write(peer, pause_s):
    await asyncio.sleep(pause_s)
    started = time.monotonic()
    try:
        revision = await propose(peer, [want(vm_name(0), "stopped")])
    except RuntimeError as error:
        print(error)
        revision = float("inf")
    return {
        "at": started,
        "ms": (time.monotonic() - started) * 1000,
        "revision": revision,
    }


def report_stall(writes):
    ms = [it["ms"] for it in writes]
    print(f"{len(ms)} writes: median {median(ms):.1f} ms, longest {max(ms):.1f} ms")


async def propose_for_each(count, commands):
    """Returns the time of the first proposal."""
    firsts = iter(range(0, count, PIPELINED_VMS))

    async def work(peer):
        for first in firsts:
            names = map(vm_name, range(first, min(first + PIPELINED_VMS, count)))
            await propose(peer, [it for name in names for it in commands(name)])

    # Concurrent handshakes can exceed the listener's timeout.
    peers = [await connect() for _ in range(min(CONNECTIONS, 1 + count // 32))]
    started = time.monotonic()
    await asyncio.gather(*map(work, peers))
    return started


async def connect():
    return await asyncio.open_connection(f"192.0.2.{LEADER}", 7443, ssl=TLS)


async def propose(peer, commands):
    """Pipelines the commands, and returns the last one's revision."""
    reader, writer = peer
    head = "POST /cluster/propose HTTP/1.1\r\nHost: node\r\nContent-Type: application/json\r\nContent-Length: "
    bodies = (
        json.dumps({"at_ms": int(time.time() * 1000), "command": it}) for it in commands
    )
    writer.write("".join(f"{head}{len(it)}\r\n\r\n{it}" for it in bodies).encode())
    for command in commands:
        headers = await reader.readuntil(b"\r\n\r\n")
        body = await reader.readexactly(
            int(re.search(rb"content-length: (\d+)", headers)[1])
        )
        if b'"Ok"' not in body:
            raise RuntimeError(f"{command} failed: {body}")
    return int(re.search(rb"\d+", body)[0])


def api(path, body=None, node=1):
    client = http.client.HTTPConnection("localhost")
    with socket.socket(socket.AF_UNIX) as client.sock:
        client.sock.connect(f"n{node}/blixard.sock")
        client.request(
            "POST" if body else "GET",
            path,
            body and json.dumps(body),
            {"Content-Type": "application/json"},
        )
        response = client.getresponse()
        text = response.read().decode()
    if response.status >= 300:
        sys.exit(f"{path} failed: {text}")
    return text


def glidefs(path):
    guard = json.loads(Path(f"n{LEADER}/guard.json").read_text())
    curl = f"ip netns exec n{LEADER} curl -sS -m 60 --oauth2-bearer {guard['token']} http://{guard['address']}{path}"
    return subprocess.check_output(curl.split(), text=True)


def backups():
    volume = re.search(r'"(cluster\.\w+)"', glidefs("/api/exports"))
    listing = glidefs(f"/api/exports/{volume[1]}/snapshots") if volume else ""
    return {int(it) for it in re.findall(r'"r(\d{20})"', listing)}


KERNEL = str(Path("kernel").absolute())
NODES = json.loads(api("/v1/nodes"))
LEADER = next((it["name"][1:] for it in NODES if it["role"] == "leader"), 1)
PARTS = {it.__name__: it for it in (fill, requests, snapshot, backup, wakes)}
asyncio.run(PARTS[sys.argv[2]]())
