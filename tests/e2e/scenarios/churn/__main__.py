"""One round of churn.sh, which starts and ends with an empty cluster.

Clients send random commands, with or without faults. The round then fails unless:

- Every VM settles in its wanted state (settling.py).
- Every listed recovery point restores, and a backup also from the copy (recovery.py).
- Deleting everything leaves nothing (leftovers.py).
- Every listing agreed with the acknowledged changes (model.py).
- No guest lost data, saw torn disks, ran twice or got the wrong copy (guests.py).
- Every failed command has a cause (failures.py).
"""

import argparse
import sys
import time
from concurrent.futures import ThreadPoolExecutor

from . import (
    consoles,
    failures,
    guests,
    history,
    leftovers,
    model,
    recovery,
    settling,
)
from .clients import Client
from .cluster import require
from .faults import Faults

CLIENTS = 4
# On a busy host, a round takes up to this many times its length to reach its commands.
COMMANDS_PER_S_MIN, STRETCH_MAX = 0.25, 3


def main():
    parser = argparse.ArgumentParser(prog="churn")
    parser.add_argument("seed")
    parser.add_argument("kind", choices=["calm", "faults"])
    parser.add_argument("seconds", type=int)
    options = parser.parse_args()
    history.log(f"round: {vars(options)}")

    before = leftovers.census()
    with consoles.following():
        churn(f"{options.seed}/{options.kind}", options.kind, options.seconds)
        settling.check()
        recovery.restore_everything()
        leftovers.delete_everything()
    leftovers.check(before)
    model.check()
    guests.check()
    failures.check()
    print(", ".join(f"{count} {what}" for what, count in history.totals.items()))
    return 1 if history.findings else 0


def churn(seed, kind, seconds):
    require("image import counter counter.raw")
    require("network create lan")
    require(f"backup create all --keep 2 --schedule @yearly --copy-to {recovery.COPY}")
    actors = [Client(f"{seed}/{number}") for number in range(CLIENTS)]
    if kind == "faults":
        actors.append(Faults(seed))
    began = time.time()

    def is_over():
        elapsed = time.time() - began
        is_enough = len(history.commands) >= seconds * COMMANDS_PER_S_MIN
        return elapsed >= seconds * (1 if is_enough else STRETCH_MAX)

    with ThreadPoolExecutor(len(actors)) as pool:
        list(pool.map(lambda actor: actor.run(is_over), actors))


sys.exit(main())
