#!/usr/bin/python3 -u
"""The Python runtime's /var/runtime/bootstrap: runs $_HANDLER with awslambdaric."""

import mmap
import os
import sys
from contextlib import suppress
from importlib import import_module

TASK_ROOT = "/var/task"
# The node reads this file to decide whether instances may be clones of this process.
SNAPSHOT_NOTES = "/run/blixard/snapshot-notes"
# Text that occurs in libraries with the generator of OpenSSL, BoringSSL, mbed TLS or Rust.
GENERATOR_MARKS = (b"RAND_bytes", b"/rand/rand", b"CTR-DRBG", b"ctr_drbg", b"ThreadRng")
CONNECT_RETRIES = 3


def main() -> None:
    """Import the handler and serve events until the process is killed."""
    for name in ("_HANDLER", "AWS_LAMBDA_RUNTIME_API"):
        if not os.environ.get(name):
            sys.exit(f"bootstrap: the environment variable {name} is not set")
    sys.dont_write_bytecode = True
    # Imported before the path changes, so that the function cannot shadow it.
    runtime = import_module("awslambdaric.__main__")
    retry_connections()
    if os.environ.get("AWS_LAMBDA_INITIALIZATION_TYPE") != "on-demand":
        prepare_for_snapshot()
    os.chdir(TASK_ROOT)
    version = f"python{sys.version_info.major}.{sys.version_info.minor}"
    sys.path[:0] = [
        TASK_ROOT,
        f"/opt/python/lib/{version}/site-packages",
        "/opt/python",
    ]
    # The command-line entry point, because nixpkgs may have another major version than pip installs.
    runtime.main([sys.argv[0], os.environ["_HANDLER"]])


def retry_connections() -> None:
    """awslambdaric exits if connecting takes over a second. A clone can wait that long for its memory pages."""
    client = import_module("awslambdaric.lambda_runtime_client").LambdaRuntimeClient
    original = client.wait_next_invocation

    def wait(self: object) -> object:
        for _ in range(CONNECT_RETRIES):
            with suppress(RuntimeError):
                return original(self)
        return original(self)

    client.wait_next_invocation = wait


def prepare_for_snapshot() -> None:
    """Wrap the first call that waits. The snapshot is taken during it, and it returns in every clone."""
    client = import_module("awslambdaric.lambda_runtime_client").LambdaRuntimeClient
    names = [
        it for it in ("restore_next", "wait_next_invocation") if hasattr(client, it)
    ]
    originals = {name: getattr(client, name) for name in names}

    def wrap(name: str) -> None:
        def wait(self: object) -> object:
            for each in originals.items():
                setattr(client, *each)
            write_notes(runs_hooks=name == "restore_next")
            result = originals[name](self)
            reseed()
            return result

        setattr(client, name, wait)

    for name in names:
        wrap(name)


def write_notes(*, runs_hooks: bool) -> None:
    """Tell the node what happens to this process in a clone."""
    notes = ["reseeds"]
    hooks = sys.modules.get("snapshot_restore_py")
    if runs_hooks and hooks and hooks.get_after_restore():
        notes.append("hooks")
    with open("/proc/self/maps", errors="replace") as maps:
        files = {line.split(maxsplit=5)[-1].strip() for line in maps}
    own = (it for it in sorted(files) if it.startswith((TASK_ROOT, "/opt/")))
    notes += [f"generator {os.path.basename(it)}" for it in own if has_generator(it)]
    with open(SNAPSHOT_NOTES, "w") as file:
        file.write("\n".join(notes) + "\n")


def has_generator(path: str) -> bool:
    """Whether a native library of the function may keep random state that `reseed` cannot reach."""
    if ".so" not in path:
        return False
    with (
        open(path, "rb") as file,
        mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as data,
    ):
        return any(data.find(it) >= 0 for it in GENERATOR_MARKS)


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
