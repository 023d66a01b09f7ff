"""Checks the guests' console lines against the commands and faults.

A VM's name starts with its policy, which its copies inherit. Only `auto` may lose
flushed writes, and only recent ones, in a failover.
"""

from dataclasses import replace

from . import consoles, history
from .history import commands_on, during

POLICIES = {
    "auto": "",
    "lossless": "--failover lossless",
    "durable": "--storage-class durable",
}
# GlideFS publishes a write within two sync delays of 8 s and one upload.
PUBLISH_S_MAX = 30
# A disk can be ahead of the console: by one write, and by a line that a move has split.
UNREPORTED_MAX = 2
# The seconds, and so the writes, for which an old instance may outlive a failover's start.
FENCED_AFTER = 45


def policy_of(name):
    return name.partition("-")[0]


def check():
    for vm, lines in list(consoles.lines.items()):
        if policy_of(vm) not in POLICIES:
            continue
        for problem in damage(lines):
            history.report(f"{vm}: {problem}")
        check_jumps(vm)
        history.totals["boots"] += sum(it.kind == "B" for it in lines)
        history.totals["guest writes"] += sum(it.kind == "T" for it in lines)
    assert history.totals["guest writes"] > 0


def damage(lines):
    for line in lines:
        if line.kind == "B" and line.first - line.second not in (0, 1):
            yield f"the disks are from different instants: {line}"
        elif line.kind == "D":
            yield f"a disk changed under the guest: {line}"
        elif line.kind == "M":
            yield f"stale memory: {line}"
        elif line.kind == "E" and not is_fenced(line, lines):
            yield f"an I/O error: {line}"


def is_fenced(error, lines):
    """A failover fences the old instance's disks a moment before it is paused."""
    later = [it for it in lines if it.after >= error.before]
    if later and later[0].kind == "T":
        return False
    return bool(failovers([error], error.after, error.before))


def check_jumps(vm):
    """Judges each line that does not continue the previous one."""
    previous = None
    for line in progress(vm):
        if not continues(previous, line) and (problem := judge(vm, previous, line)):
            text = f"{vm}: {problem}: {previous or 'nothing'}, then {line}"
            history.report(text)
        previous = line


def continues(previous, line):
    if not previous or (line.kind, line.boot) != ("T", previous.boot):
        return False
    return 0 < line.first - previous.first <= UNREPORTED_MAX


def judge(vm, previous, line):
    began, ended = previous.after if previous else 0, line.before
    commands = during(commands_on(vm), began, ended)
    copies = [it for it in commands if it.origin]
    is_replaced = not previous or any(
        it.is_acknowledged and it.began > previous.before for it in copies
    )
    expected = set() if is_replaced else kept(vm, [previous], ended)
    for copy in copies:
        expected |= states(origin_of(copy))

    if line.kind == "T":
        if not any(it.origin.has_memory for it in copies):
            return "it runs twice, or its memory went back"
        return None if (line.boot, line.first) in expected else "the wrong memory"
    counts = {count for _, count in expected}
    if not {line.first, line.second} <= counts:
        what = "the wrong data" if copies else "lost writes"
        return f"{what}, where {span(counts)} was expected"
    if not may_boot(commands, [previous or line, line], began, ended):
        return "it lost its memory and booted"
    return None


def may_boot(commands, lines, began, ended):
    if any(it.may_boot or it.origin and not it.origin.has_memory for it in commands):
        return True
    if failovers(lines, began, ended):
        return True
    # A fault can end a migration in a reboot, or hit a node before the guest prints there.
    drains = [it for it in during(history.commands, began, ended) if it.kind == "drain"]
    moves = [it for it in commands if it.origin or it.kind in ("start", "migrate")]
    return any(during(history.faults, it.began, it.ended) for it in drains + moves)


def states(origin, seen=()):
    """The pairs of boot ID and count that a copy may have. Empty if they are unknown."""
    if origin == history.BLANK:
        return {(None, 0)}
    lines = since(progress(origin.name), origin.began, origin.ended)
    if origin.is_salvage:
        # It has every write of the old instance, which may have gone on for a while.
        found = {(it.boot, it.second + n) for it in lines for n in range(FENCED_AFTER)}
    else:
        found = kept(origin.name, lines, origin.ended)
    # Until a VM has printed its first line, it may still have the state of its own source.
    began = lines[0].after if lines and lines[0].before < origin.began else 0
    for command in during(commands_on(origin.name), began, origin.ended):
        if command.origin and command not in seen:
            found |= states(origin_of(command), (*seen, command))
    return found


def origin_of(command):
    """A copy of the current state was made before its command was over."""
    return replace(command.origin, ended=min(command.origin.ended, command.over))


def kept(vm, lines, ended):
    """The states that the disks may have had from the first line until that time."""
    found = set()
    for line in lines:
        lowest = line.second
        if policy_of(vm) == "auto" and failovers([line], line.after, ended):
            lowest = published(vm, line)
        found |= {
            (line.boot, n) for n in range(lowest, line.first + UNREPORTED_MAX + 1)
        }
    return found


def published(vm, line):
    """The lowest count that the store may have held when the guest printed the line."""
    healthy_until = line.after
    for fault in reversed(history.faults):
        is_recent = fault.ended > healthy_until - PUBLISH_S_MAX
        if line.node in fault.nodes and is_recent:
            healthy_until = min(healthy_until, fault.began)
    recent = since(progress(vm), healthy_until - PUBLISH_S_MAX, line.before)
    return max(0, min(it.second for it in recent) - UNREPORTED_MAX)


def failovers(lines, began, ended):
    """The faults of that time that may have taken a VM from the nodes of those lines."""
    nodes = {it.node for it in lines}
    faults = during(history.faults, began, ended)
    return [it for it in faults if it.may_fail_over and nodes & set(it.nodes)]


def progress(vm):
    return [it for it in consoles.lines[vm] if it.kind in "BT"]


def since(lines, began, ended):
    """The lines of that time, and the last one before it."""
    earlier = [it for it in lines if it.before < began]
    return earlier[-1:] + [it for it in lines[len(earlier) :] if it.after <= ended]


def span(counts):
    return f"{min(counts)} to {max(counts)}" if counts else "nothing"
