"""IPython's kernel as a worker of interpreter.py. Needs ipykernel 6 or later.

The server imports `Channel`, which speaks Jupyter's protocol over Unix sockets. As a
program, this file is ipykernel with the changes in `main`. Unlike in Jupyter, stdout and
stderr stay the worker's pipes: the output of Python, C code and child processes keeps
its order, and a slow client slows the cell instead of filling the memory.
"""

# mypy: disable-error-code="import-not-found, import-untyped"

from __future__ import annotations

import asyncio
import math
import os
import random
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial, wraps
from typing import Any

import zmq
from jupyter_client import BlockingKernelClient
from plain_kernel import as_json, cell_environment, configure_streams, event

MESSAGES_MAX = 1000  # The rest waits for the next call of `receive`.
TABLE_VALUES_MAX = (
    1_000_000  # A larger data frame has `text` and `html`, but no `data`.
)
TABLE = "application/vnd.blixard.table+json"
# The fields of the SDK's `Result`. Other MIME types go into its `extra`.
FIELDS = {
    "text/plain": "text",
    "text/html": "html",
    "text/markdown": "markdown",
    "text/latex": "latex",
    "image/svg+xml": "svg",
    "image/png": "png",
    "image/jpeg": "jpeg",
    "application/pdf": "pdf",
    "application/json": "json",
    "application/javascript": "javascript",
    TABLE: "data",
}


class Channel:
    """Implements `interpreter.Channel`. It uses no heartbeat, because guests pause."""

    stdin = subprocess.DEVNULL

    def __init__(self) -> None:
        self.directory = tempfile.mkdtemp(prefix=".ipykernel-")
        file = f"{self.directory}/connection.json"
        self.command = [sys.executable, __file__, file]
        self.context = zmq.Context()
        # At its limit, ZeroMQ would drop messages, including the one that ends a cell.
        self.context.rcvhwm = 0
        client = BlockingKernelClient(
            context=self.context,
            connection_file=file,
            transport="ipc",
            ip=f"{self.directory}/socket",
        )
        self.client, self.session = client, client.session
        self.session.key = os.urandom(16).hex().encode()
        client.write_connection_file()
        self.shell, self.iopub = client.connect_shell(), client.connect_iopub()
        self.request = ""

    def connect(self, process: subprocess.Popen[bytes]) -> None:
        # The kernel's broadcasts are lost until the subscription has reached it.
        while process.poll() is None:
            if not self.request or self.read(self.shell):
                self.send("kernel_info_request", {})
            if self.iopub.poll(200):
                return
        assert process.stderr
        os.set_blocking(process.stderr.fileno(), False)
        raise ChildProcessError((process.stderr.read() or b"").decode(errors="replace"))

    def submit(self, code: str, lasting: dict[str, str], own: dict[str, str]) -> None:
        options = {"silent": False, "allow_stdin": False, "stop_on_error": False}
        self.send("execute_request", {"code": code, **options}, env=[lasting, own])

    def send(self, kind: str, content: dict[str, object], **metadata: object) -> None:
        message = self.session.send(self.shell, kind, content, metadata=metadata)
        self.request = message["header"]["msg_id"]

    def receive(self) -> list[bytes]:
        self.read(self.shell)  # The replies add nothing to the broadcasts.
        return [
            translate(it["msg_type"], it["content"])
            for it in self.read(self.iopub)
            if it["parent_header"].get("msg_id") == self.request
        ]

    def read(self, socket: Any) -> list[Any]:
        messages: list[Any] = []
        while len(messages) < MESSAGES_MAX and socket.poll(0):
            messages.append(self.session.recv(socket)[1])
        return messages

    def fileno(self) -> int:
        return int(self.iopub.fileno())

    def close(self) -> None:
        self.context.destroy(linger=0)
        shutil.rmtree(self.directory, ignore_errors=True)


def translate(kind: str, content: dict[str, Any]) -> bytes:
    """Turns a broadcast into an event, which is empty if the SDK has no use for it."""
    if kind in ("execute_result", "display_data") and (data := content["data"]):
        fields = {FIELDS[it]: data[it] for it in data if it in FIELDS}
        if extra := {it: data[it] for it in data if it not in FIELDS}:
            fields["extra"] = extra
        return event("result", is_main_result=kind == "execute_result", **fields)
    if kind == "error":
        name, value, lines = content["ename"], content["evalue"], content["traceback"]
        return event("error", name=name, value=value, traceback="\n".join(lines))
    return b"end" if kind == "status" and content["execution_state"] == "idle" else b""


def main() -> None:
    sys.path.pop(0)
    configure_streams()
    app = initialize(sys.argv[1])
    sys.argv = [""]
    shell = app.shell
    shell.system = partial(run_command, shell)
    formatter = shell.display_formatter
    formatter.format = partial(format_result, formatter.format)
    # IPython only prints an unknown magic, and its own `exit` would stop the kernel.
    shell.show_usage_error = lambda it: shell._showtraceback(type(it), it, [str(it)])
    shell.push({"exit": sys.exit, "quit": sys.exit}, interactive=False)
    vars(asyncio)["run"] = allow_nesting(asyncio.run)
    CellHooks(app.kernel)
    # With any handler, every signal wakes the loop. Otherwise SIGINT cannot end `await`.
    asyncio.get_event_loop().add_signal_handler(signal.SIGURG, lambda: None)
    app.start()


def initialize(connection_file: str) -> Any:
    # The debugger is optional, and takes much of the startup time.
    modules: dict[str, Any] = sys.modules
    modules["debugpy"] = None
    from ipykernel.kernelapp import IPKernelApp

    environment = dict(os.environ)
    app = IPKernelApp.instance(connection_file=connection_file, outstream_class=None)
    app.log_connection_info = lambda: None
    app.initialize(
        [
            "--HistoryManager.enabled=False",
            "--InteractiveShell.colors=nocolor",
            "--InteractiveShell.xmode=Plain",
            "--InteractiveShell.display_page=True",
        ]
    )
    del modules["debugpy"]
    # ipykernel sets these, and they would put escape sequences into the logs.
    for name in {"CLICOLOR", "CLICOLOR_FORCE", "FORCE_COLOR"} - environment.keys():
        os.environ.pop(name, None)
    return app


class CellHooks:
    """Runs around each request, while the kernel ignores SIGINT."""

    def __init__(self, kernel: Any) -> None:
        self.kernel, self.cleanup, self.is_seeded = kernel, ExitStack(), False
        self.enable_interrupts = kernel.pre_handler_hook
        self.disable_interrupts = kernel.post_handler_hook
        kernel.pre_handler_hook, kernel.post_handler_hook = self.before, self.after

    def before(self) -> None:
        if env := self.kernel.get_parent("shell")["metadata"].get("env"):
            if not self.is_seeded:
                reseed()
                self.is_seeded = True
            self.cleanup.enter_context(cell_environment(*env))
        self.enable_interrupts()

    def after(self) -> None:
        self.disable_interrupts()
        self.cleanup.close()
        # The kernel flushes both before it reports the end of the cell.
        for number, name in enumerate(["stdout", "stderr"], 1):
            if getattr(getattr(sys, name), "closed", False):
                setattr(sys, name, open(number, "w", 1, "utf8", closefd=False))


def reseed() -> None:
    """Until their first cell, all sandboxes of a template have the same generators."""
    random.seed()
    if numpy_random := sys.modules.get("numpy.random"):
        numpy_random.seed()
    if ssl := sys.modules.get("ssl"):
        ssl.RAND_add(os.urandom(32), 32)


def run_command(shell: Any, command: str) -> None:
    """Runs `!command`. IPython's own version merges stderr into stdout, on a terminal."""
    arguments = ["bash", "-c", shell.var_expand(command, depth=1)]
    sys.stdout.flush()
    is_captured = sys.stdout is not sys.__stdout__  # For example by `%%capture`.
    done = subprocess.run(arguments, capture_output=is_captured, errors="replace")
    sys.stdout.write(done.stdout or "")
    sys.stderr.write(done.stderr or "")
    shell.user_ns["_exit_code"] = done.returncode


def format_result(original: Any, value: Any, *arguments: Any, **options: Any) -> Any:
    """Adds what E2B returns beyond IPython: unquoted strings, JSON and tables."""
    data, metadata = original(value, *arguments, **options)
    frame = getattr(sys.modules.get("pandas"), "DataFrame", None)
    if type(value) is str:
        data["text/plain"] = value.encode(errors="replace").decode()
    elif frame and isinstance(value, frame) and value.size <= TABLE_VALUES_MAX:
        data[TABLE] = {str(name): column_values(it) for name, it in value.items()}
    elif (found := as_json(value)) is not None:
        data.setdefault("application/json", found)
    return data, metadata


def column_values(column: Any) -> list[object]:
    values, missing = column.tolist(), column.isna().tolist()
    return [None if missing[at] else json_value(it) for at, it in enumerate(values)]


def json_value(value: Any) -> object:
    is_finite = isinstance(value, float) and math.isfinite(value)
    if is_finite or isinstance(value, (str, int)):
        return value
    if hasattr(value, "isoformat"):
        return value.isoformat()
    found = as_json(value)
    return str(value) if found is None else found


def allow_nesting(run: Callable[..., Any]) -> Callable[..., Any]:
    """Scripts call `asyncio.run`, which refuses to start inside the kernel's loop."""

    @wraps(run)
    def nested(*arguments: Any, **options: Any) -> Any:
        outer = asyncio._get_running_loop()
        asyncio._set_running_loop(None)
        try:
            return run(*arguments, **options)
        finally:
            asyncio._set_running_loop(outer)
            asyncio.set_event_loop(outer)

    return nested


if __name__ == "__main__":
    main()
