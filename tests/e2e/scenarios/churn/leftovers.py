"""Deletes everything, and checks that the nodes and the store keep nothing of it."""

import collections
import json
import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from . import cluster, history
from .cluster import NODES
from .history import Command

LISTS = ["vm list", "volume list", "trash list", "salvage list", "backup show"]


def delete_everything():
    history.log("deleting everything")
    with ThreadPoolExecutor(4) as pool:
        for kind in ("vm", "volume"):
            names = [it["name"] for it in cluster.query(f"{kind} list")]
            list(pool.map(delete, [f"{kind} delete {it}" for it in names]))
    delete("salvage dismiss --all")
    delete("trash purge --all --backups")
    delete("backup delete all")
    for image in cluster.query("image list"):
        delete(f"image delete {image['name']}:{image['version']}")
    delete("network delete lan")


def delete(words):
    command = Command("check", words)
    if not cluster.run(command):
        history.report(f"cannot delete: {command}")


def check(before):
    left = cluster.remaining(lambda: census() - before)
    for thing in sorted(left):
        history.report(f"left over: {thing}")


def census():
    """Counts everything that a VM, volume, image or network may own."""
    found = [f"{it}: {item['name']}" for it in LISTS for item in cluster.query(it)]
    found += stored_volumes()
    for node in NODES:
        processes = cluster.processes(node)
        found += [f"process {role} on {node}" for role in processes.values()]
        links = json.loads(cluster.output("ip", "-json", "-netns", node, "link"))
        found += [f"link {it['ifname']} on {node}" for it in links]
        found += [f"file {it}" for it in Path(node).glob("*/*") if is_owned(it)]
        for pid in [pid for pid, role in processes.items() if role == "blixardd"]:
            mounts = Path(f"/proc/{pid}/mounts").read_text().splitlines()
            found += [f"mount {it.split()[1]}" for it in mounts if os.getcwd() in it]
    return collections.Counter(found)


def is_owned(path):
    """The cache and the jails' shared `/etc` belong to no single volume or VM."""
    return path.parts[1] not in ("cache", "vms.etc")


def stored_volumes():
    """A purged volume leaves its root as a tombstone, which fences stale writers."""
    found = set()
    for directory, _, files in os.walk("store"):
        names = {it for it in files if not is_fence(Path(directory, it))} - {"root"}
        if "/cluster." not in directory and names:
            found.add(f"objects in {directory}")
    return found


def is_fence(path):
    """A takeover leaves a fence in the old session's journal, which also stays."""
    try:
        return path.parts[1] == "journal" and path.read_bytes() == b"GLIDEEND"
    except FileNotFoundError:
        return False
