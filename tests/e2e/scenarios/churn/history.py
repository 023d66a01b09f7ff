"""The record of a round: its commands, faults and findings. Times are Unix times."""

import collections
import math
import threading
import time
from dataclasses import dataclass, field

# A failed command may still take effect, for example after its node has returned.
LATE_EFFECT_S = 120
# After a fault has been repaired, elections, failovers and cleanups still take time.
AFTERMATH_S = 30

commands, faults, findings = [], [], []
reported = set()
totals = collections.Counter()
log_lock = threading.Lock()


@dataclass(frozen=True)
class Origin:
    """The source of a copy: a VM or volume, at some instant between two times."""

    name: str
    began: float
    ended: float
    has_memory: bool = False
    is_salvage: bool = False


BLANK = Origin("the image", 0, 0)


@dataclass(eq=False, kw_only=True)
class Event:
    began: float = field(default_factory=time.time)
    ended: float = math.inf

    @property
    def over(self):
        """The time after which the event has no further effect."""
        raise NotImplementedError

    def overlaps(self, began, ended):
        return self.began <= ended and began <= self.over


@dataclass(eq=False)
class Command(Event):
    kind: str
    words: str
    # The VMs and volumes that it uses, as patterns. The first is the one that it changes.
    subjects: tuple = ()
    # Its writes to the model.
    effects: dict = field(default_factory=dict)
    # The writes that revert those, if it fails after they have become visible.
    undo: dict = field(default_factory=dict, kw_only=True)
    # What it copies into its first subject.
    origin: Origin | None = None
    may_boot: bool = False
    # The manual says that Blixard refuses it in the state that the client saw.
    may_fail: bool = False
    # When the client began to read the state that it chose the command for.
    planned: float = field(default_factory=time.time)
    exit_code: int | None = None
    message: str = ""

    @property
    def is_acknowledged(self):
        return self.exit_code == 0

    @property
    def over(self):
        return self.ended + (0 if self.is_acknowledged else LATE_EFFECT_S)

    def __str__(self):
        outcome = f" exited with {self.exit_code}: {self.message}"
        return f"`{self.words}` at {clock(self.began)}" + outcome * bool(self.exit_code)


@dataclass(eq=False)
class Fault(Event):
    kind: str
    nodes: tuple
    may_fail_over: bool

    @property
    def over(self):
        return self.ended + AFTERMATH_S


def commands_on(name):
    return [it for it in commands if it.subjects[:1] == (name,)]


def during(events, began, ended):
    return [it for it in events if it.overlaps(began, ended)]


def report(text):
    """Fails the round."""
    text = f"FAILED: {text}"
    findings.append(text)
    if text not in reported:
        reported.add(text)
        log(text)
        print(text, flush=True)


def log(text):
    with log_lock, open("history.log", "a") as file:
        print(clock(time.time()), text, file=file)


def clock(at):
    """Formats a time as the daemons' logs do."""
    return time.strftime("%T", time.gmtime(at)) + f".{int(at % 1 * 1000):03}"
