"""Breaks one thing at a time, and repairs it."""

import contextlib
import os
import random
import signal
import subprocess
import time

from . import cluster, history
from .cluster import NODES

STORE = "192.0.2.254"


class Faults:
    def __init__(self, seed):
        self.random = random.Random(seed)

    def run(self, is_over):
        for inject in self.deck():
            node, peer = self.random.sample(NODES, 2)
            self.pause(8, 16)
            if is_over():
                return
            inject(node, peer)

    def deck(self):
        """Shuffles all faults again and again, so that a short round is varied."""
        deck = [self.restart_daemon, self.kill_daemon, self.kill_glidefs]
        deck += [self.cut_power, self.partition, self.isolate, self.cut_link]
        deck += [self.cut_store, self.stop_store]
        while True:
            yield from self.random.sample(deck, len(deck))

    def restart_daemon(self, node, _):
        with fault("daemon restart", [node], may_fail_over=False):
            with stopped(node, "blixardd", signal.SIGTERM):
                self.pause(1, 8)

    def kill_daemon(self, node, _):
        with fault("daemon crash", [node]), stopped(node, "blixardd", signal.SIGKILL):
            self.pause(1, 4)

    def kill_glidefs(self, node, _):
        with fault("GlideFS crash", [node], may_fail_over=False):
            kill(node, "glidefs", signal.SIGKILL)

    def cut_power(self, node, _):
        """The node's page cache survives, unlike in a real power cut."""
        with fault("power cut", [node]), stopped(node, None, signal.SIGKILL):
            self.pause(5, 30)

    def partition(self, node, _):
        with fault("partition", [node]), blocked([node], peers_of(node)):
            self.pause(15, 30)

    def isolate(self, node, _):
        with fault("isolation", [node]), blocked([node], [*peers_of(node), STORE]):
            self.pause(15, 30)

    def cut_link(self, node, peer):
        with fault("cut link", [node, peer]), blocked([node], [address(peer)]):
            self.pause(5, 25)

    def cut_store(self, node, _):
        with fault("unreachable store", [node]), blocked([node], [STORE]):
            self.pause(5, 25)

    def stop_store(self, *_):
        with fault("store outage", NODES, may_fail_over=False), blocked(NODES, [STORE]):
            self.pause(5, 25)

    def pause(self, shortest_s, longest_s):
        time.sleep(self.random.uniform(shortest_s, longest_s))


@contextlib.contextmanager
def fault(kind, nodes, may_fail_over=True):
    event = history.Fault(kind, tuple(nodes), may_fail_over)
    history.faults.append(event)
    history.totals["faults"] += 1
    history.log(f"begin fault: {kind} of {', '.join(nodes)}")
    yield
    event.ended = time.time()
    history.log(f"end fault: {kind}")


@contextlib.contextmanager
def stopped(node, role, how):
    """Stops the node's processes of one role, or all. Then starts its daemon again."""
    cluster.stopped.add(node)
    kill(node, role, how)
    yield
    # `ip netns exec` makes a new mount namespace, but a daemon must find its old mounts.
    survivors = list(cluster.processes(node))
    enter = ["ip", "netns", "exec", node]
    if survivors:
        enter = ["nsenter", "--net", "--mount", "--wd", f"--target={min(survivors)}"]
    start = ["blixard", "--socket", f"{node}/blixard.sock", "cluster", "init"]
    subprocess.run(
        [*enter, *start, "-c", f"{node}.toml"], check=True, stdout=subprocess.DEVNULL
    )
    cluster.stopped.remove(node)


def kill(node, role, how):
    def running():
        return {
            pid for pid, its in cluster.processes(node).items() if role in (its, None)
        }

    def send(pids):
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, how)
        return pids

    victims = send(running())
    # In a power cut, a process that has started meanwhile must die too.
    left = cluster.remaining(lambda: running() & victims if role else send(running()))
    assert not left, f"the processes {left} of {node} do not exit"


@contextlib.contextmanager
def blocked(nodes, addresses):
    """Drops all packets between those nodes and addresses."""
    others = ", ".join(addresses)
    table = f"""table ip churn {{
        chain in {{ type filter hook input priority -10; ip saddr {{ {others} }} drop; }}
        chain out {{ type filter hook postrouting priority -10; ip daddr {{ {others} }} drop; }}
    }}"""
    for node in nodes:
        cluster.output("ip", "netns", "exec", node, "nft", table)
    yield
    for node in nodes:
        cluster.output("ip", "netns", "exec", node, "nft", "delete table ip churn")


def peers_of(node):
    return [address(it) for it in NODES if it != node]


def address(node):
    return f"192.0.2.{node.removeprefix('n')}"
