"""Checks every listing against the acknowledged changes.

The model is a set of registers, with keys such as `vm/NAME/label/KEY`. A command writes
some of them, by key or by pattern, and a listing reads many. None means absent.
A listing must show the last acknowledged write, or one that may have come after it.
"""

import math
import time
from dataclasses import dataclass
from fnmatch import fnmatchcase

from . import cluster, history

# A value that the client cannot predict. The next listing determines it.
UNKNOWN = "unknown"

listings = []


@dataclass(frozen=True)
class Write:
    began: float
    ended: float
    value: object
    is_certain: bool


@dataclass(frozen=True)
class Listing:
    began: float
    ended: float
    # The pattern of the keys that it reads.
    scope: str
    values: dict


def list_vms():
    def values(vm):
        if vm["wanted"] == "deleted":
            return {}
        spec = vm["spec"]
        own = {"wanted": vm["wanted"], "memory": spec["memory_mb"]}
        own["disk-count"] = len(spec["disks"])
        own |= {f"disk/{it['name']}": True for it in spec["disks"]}
        own |= {f"label/{key}": it for key, it in spec.get("labels", {}).items()}
        return {f"vm/{vm['name']}/{key}": it for key, it in own.items()}

    return observe("vm list", "vm/*", values)


def list_volumes():
    def values(volume):
        return {f"volume/{volume['name']}": round(volume["size_gb"] * 1024)}

    return observe("volume list", "volume/*", values)


def list_snapshots(kind, name):
    def values(snapshot):
        key = f"snapshot/{name}/{snapshot['name']}"
        return {key: True, f"{key}/memory": snapshot.get("has_memory")}

    return observe(f"{kind} snapshot list {name}", f"snapshot/{name}/*", values)


def observe(words, scope, values_of):
    began = time.time()
    items = cluster.query(words)
    values = {key: it for item in items for key, it in values_of(item).items()}
    listings.append(Listing(began, time.time(), scope, values))
    return items


def check():
    keys = {key for it in history.commands for key in it.effects if "*" not in key}
    for key in sorted(keys):
        for listing, allowed in replay(key)[1]:
            history.report(
                f"{key} was {listing.values.get(key)} at {history.clock(listing.began)}, "
                f"but the commands leave only {allowed}"
            )
    history.totals.update({"listings": len(listings), "registers": len(keys)})


def allows(key, value, began, ended):
    """Whether the register may have had the value at some instant of that time."""
    return bool({value, UNKNOWN} & possible(replay(key)[0], began, ended))


def replay(key):
    """Returns the key's writes, and the listings that contradict them.

    A listing also counts as a write, so that an uncertain outcome cannot change later.
    """
    writes, wrong = [Write(-math.inf, -math.inf, UNKNOWN, True)], []
    for command in list(history.commands):
        writes += writes_of(command, key)
    for listing in [it for it in listings if fnmatchcase(key, it.scope)]:
        value = listing.values.get(key)
        allowed = possible(writes, listing.began, listing.ended)
        if not {value, UNKNOWN} & allowed:
            wrong.append((listing, allowed))
        if allowed != {value}:
            writes.append(Write(listing.began, listing.ended, value, True))
    return writes, wrong


def writes_of(command, key):
    """Of the command's effects that match the key, the last one counts."""
    is_certain = command.is_acknowledged
    values = [it for keys, it in command.effects.items() if fnmatchcase(key, keys)][-1:]
    if not is_certain and key in command.undo:
        values.append(command.undo[key])
    return [Write(command.began, command.over, it, is_certain) for it in values]


def possible(writes, began, ended):
    overwritten = max(it.began for it in writes if it.is_certain and it.ended < began)
    return {it.value for it in writes if it.began <= ended and it.ended >= overwritten}
