"""Checks that the cluster recovers by itself, and that every VM can run again."""

import time

from . import cluster, consoles, history, model
from .cluster import NODES
from .history import Command


def is_settled(vm):
    """A VM that dies before its memory is saved ends up asleep instead of suspended."""
    is_at_rest = vm["phase"] == "asleep" and vm["wanted"] in ("stopped", "suspended")
    return (vm["phase"] == vm["wanted"] or is_at_rest) and not vm["moving_to"]


def check():
    history.log("settling")
    for node in NODES:
        # A fault may have interrupted a client between a drain and its undo.
        cluster.remaining(lambda node=node: undo_drain(node))
    began = time.time()
    for problem in cluster.remaining(lambda: unsettled(began)):
        history.report(f"not settled: {problem}")

    # Only a guest that runs shows its data.
    for vm in model.list_vms():
        name = vm["name"]
        if vm["wanted"] not in ("running", "deleted"):
            effects = {f"vm/{name}/wanted": "running"}
            start = Command("check", f"vm start {name}", (name,), effects)
            if not cluster.run(start):
                history.report(f"a VM does not start: {start}")
    if not history.findings:
        for problem in cluster.remaining(lambda: unsettled(began)):
            history.report(f"not running after a start: {problem}")
    history.log(f"events:\n{cluster.blixard('events').stdout}")


def undo_drain(node):
    return cluster.blixard(f"cluster drain {node} --undo").returncode


def unsettled(since):
    problems = [
        f"salvage {it['id']} of {it['name']}: {it['note']}"
        for it in cluster.query("salvage list")
        if not it["is_restorable"]
    ]
    for vm in model.list_vms():
        name, phase = vm["name"], vm["phase"]
        if not is_settled(vm):
            problems.append(f"{name} is {phase}, not {vm['wanted']}: {vm['why']}")
        elif phase == "running" and not consoles.has_written(name, since):
            problems.append(f"{name} runs on {vm['node']}, but writes nothing")
    return problems
