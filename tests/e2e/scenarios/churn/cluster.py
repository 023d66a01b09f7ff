"""Runs the CLI on the nodes that cluster.sh has started, and finds their processes."""

import contextlib
import itertools
import json
import os
import random
import subprocess
import time
from pathlib import Path

from . import history

NODES = ("n1", "n2", "n3")
PATIENCE_S = 150
# Longer than any timeout of the CLI's that a command reaches here.
COMMAND_S_MAX = 400
HUNG = 124

# The nodes whose daemon a fault has stopped.
stopped = set()
numbers = itertools.count(1)


class Unavailable(Exception):
    """A listing failed, as it may during a fault or after its VM was deleted."""


def new_name(prefix):
    """The numbers have one width, so that no name starts with another."""
    return f"{prefix}-{next(numbers):04}"


def run(command):
    """Runs and records a command. Returns whether it was acknowledged."""
    command.began = time.time()
    history.commands.append(command)
    history.log(f"begin {command.words}")
    done = blixard(command.words)
    command.message = " ".join(done.stderr.split())[-400:]
    command.exit_code, command.ended = done.returncode, time.time()
    history.log(f"end {command}")
    return command.is_acknowledged


def require(words):
    done = blixard(words)
    assert done.returncode == 0, f"{words}: {done.stderr}"


def query(words):
    done = blixard(f"--json {words}")
    if done.returncode != 0:
        raise Unavailable(f"{words}: {done.stderr}")
    return json.loads(done.stdout)


def blixard(words):
    node = random.choice([it for it in NODES if it not in stopped])
    arguments = ["blixard", "--socket", f"{node}/blixard.sock", *words.split()]
    try:
        return subprocess.run(
            arguments, capture_output=True, text=True, timeout=COMMAND_S_MAX
        )
    except subprocess.TimeoutExpired:
        return subprocess.CompletedProcess(arguments, HUNG, "", "it never returned")


def remaining(find_problems):
    """Polls until the function finds no problem, and returns its last result."""
    deadline = time.time() + PATIENCE_S
    while True:
        try:
            problems = find_problems()
        except Unavailable as error:
            problems = [str(error)]
        if not problems or time.time() > deadline:
            return problems
        time.sleep(0.5)


def output(*arguments):
    return subprocess.check_output(arguments, text=True)


def processes(node):
    """Maps PIDs to roles, such as `glidefs`, `blixardd` and `blixardd --guard`."""
    roles = {}
    for pid in output("ip", "netns", "pids", node).split():
        with contextlib.suppress(OSError, ValueError):
            program, option, *_ = Path(f"/proc/{pid}/cmdline").read_text().split("\0")
            role = os.path.basename(program)
            is_helper = role == "blixardd" and option != "--data"
            roles[int(pid)] = f"{role} {option}" if is_helper else role
    return roles
