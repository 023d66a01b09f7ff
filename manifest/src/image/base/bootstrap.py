#!/usr/bin/python3 -u
"""The Python runtime's /var/runtime/bootstrap: runs $_HANDLER with awslambdaric."""

import os
import sys
from importlib import import_module

TASK_ROOT = "/var/task"


def main() -> None:
    """Import the handler and serve events until the process is killed."""
    for name in ("_HANDLER", "AWS_LAMBDA_RUNTIME_API"):
        if not os.environ.get(name):
            sys.exit(f"bootstrap: the environment variable {name} is not set")
    sys.dont_write_bytecode = True
    # Imported before the path changes, so that the function cannot shadow it.
    runtime = import_module("awslambdaric.__main__")
    client = import_module("awslambdaric.lambda_runtime_client").LambdaRuntimeClient
    wait_for_event = client.wait_next_invocation

    def wait_for_first_event(self: object) -> object:
        # The memory snapshot is taken during this call, which returns in every clone.
        event = wait_for_event(self)
        client.wait_next_invocation = wait_for_event
        reseed()
        return event

    client.wait_next_invocation = wait_for_first_event
    os.chdir(TASK_ROOT)
    sys.path.insert(0, TASK_ROOT)
    # The command-line entry point, because nixpkgs may have another major version than pip installs.
    runtime.main([sys.argv[0], os.environ["_HANDLER"]])


def reseed() -> None:
    """Reseed the loaded global generators. Modules imported later seed themselves."""
    if random := sys.modules.get("random"):
        random.seed(int.from_bytes(os.urandom(32), "little"))
    if ssl := sys.modules.get("_ssl"):
        ssl.RAND_add(os.urandom(48), 48)
    if numpy_random := sys.modules.get("numpy.random"):
        numpy_random.seed(memoryview(os.urandom(32)).cast("I").tolist())


if __name__ == "__main__":
    main()
