"""The server behind `run_code` of the e2b-code-interpreter SDKs. Needs Python 3.9.

It runs in the guest, and trusts its requests because the node authenticates them.
Each context has a worker process: Bash, ipython_kernel.py, or plain_kernel.py if the
image has no ipykernel. A worker's stdout and stderr are pipes, which a running cell's
request reads, and otherwise its `Backlog`. Results and errors arrive on its channel.

IPython is slow to start, so the default context's worker starts before the server
listens, and is part of the template's memory. Other workers start on first use.
Nothing here limits how long a start or a cell may take.
"""

from __future__ import annotations

import base64
import codecs
import json
import os
import re
import select
import shlex
import signal
import site
import socket
import socketserver
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from http.server import BaseHTTPRequestHandler
from importlib.util import find_spec
from typing import Any, Protocol

import plain_kernel
from plain_kernel import event

ADDRESS = ("127.0.0.1", 49999)
CONTEXTS_MAX = 64  # Further contexts get status 429.
REQUEST_BYTES_MAX = 16 << 20  # A larger request gets status 413.
RESULT_BYTES_MAX = 32 << 20  # A larger result becomes an error of its cell.
BACKLOG_BYTES_MAX = 64 << 10  # Per pipe, between cells. Older output is dropped.
# Seconds after a client disconnects, and the signal that its cell gets if it still runs.
INTERRUPTS = ((0, signal.SIGINT), (10, signal.SIGINT), (30, signal.SIGKILL))
LANGUAGES = ("python", "bash")
# A process reads these variables only when it starts.
STARTUP_VARIABLES = re.compile("(PYTHON|IPYTHON|LD_|LC_|MALLOC_).*|HOME|LANG|TZ|TMPDIR")

# Cells are sourced, so that `return` in the trap ends only the cell.
BASH_WORKER = r"""
exec {_channel}<&0 </dev/null
_error='{"type": "error", "name": "ExitStatus", "value": "%d", "traceback": ""}\n'
trap '[[ ! ${BASH_SOURCE-} ]] || return 130' INT
while IFS= read -rd '' -u "$_channel" _cell; do
    eval "$_cell"
    _status=$?
    ((_status == 0)) || printf "$_error" "$_status" >&"$_channel"
    echo end >&"$_channel"
done
"""


class RequestError(Exception):
    """The arguments are an HTTP status and a message."""


class Server(socketserver.ThreadingTCPServer):
    allow_reuse_address = daemon_threads = True
    request_queue_size = CONTEXTS_MAX


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def respond(self) -> None:
        try:
            self.route(self.read_body())
        except RequestError as error:
            self.reply(error.args[0], {"message": error.args[1]})
        except (OSError, TypeError, ValueError) as error:
            self.reply(400, {"message": str(error)})

    do_GET = do_POST = do_DELETE = respond

    def read_body(self) -> dict[str, Any]:
        body = bytearray()
        for size in self.chunk_sizes():
            if not 0 <= size <= REQUEST_BYTES_MAX - len(body):
                raise RequestError(413, f"the body exceeds {REQUEST_BYTES_MAX} bytes")
            body += self.rfile.read(size)
        return dict(json.loads(body or "{}"))

    def chunk_sizes(self) -> Iterator[int]:
        if "Transfer-Encoding" not in self.headers:
            yield int(self.headers.get("Content-Length", 0))
            return
        while size := int(self.rfile.readline(32), 16):
            yield size
            self.rfile.read(2)
        self.rfile.read(2)

    def route(self, body: dict[str, Any]) -> None:
        route = f"{self.command} {self.path}"
        language = body.get("language") or "python"
        if language not in LANGUAGES:
            raise ValueError(f"unsupported language `{language}`: use python or bash")
        if route == "GET /health":
            self.reply(200, "OK")
        elif route == "POST /execute":
            self.execute(find_context(body.get("context_id") or language), body)
        elif route == "GET /contexts":
            self.reply(200, [it.info for it in list(CONTEXTS.values())])
        elif route == "POST /contexts":
            if len(CONTEXTS) >= CONTEXTS_MAX:
                raise RequestError(429, f"the limit is {CONTEXTS_MAX} contexts")
            name = os.urandom(16).hex()
            CONTEXTS[name] = Context(name, language, body.get("cwd") or os.getcwd())
            self.reply(200, CONTEXTS[name].info)
        elif re.fullmatch("DELETE /contexts/[^/]+|POST /contexts/[^/]+/restart", route):
            name = route.split("/")[2]
            find_context(name).stop()
            if self.command == "DELETE" and name not in LANGUAGES:
                CONTEXTS.pop(name, None)
            self.reply(200, {})
        else:
            raise RequestError(404, f"unsupported route {route}")

    def execute(self, context: Context, body: dict[str, Any]) -> None:
        code = body.get("code")
        if not isinstance(code, str) or "\0" in code:
            raise ValueError("`code` must be a string without NUL")
        header = base64.b64decode(self.headers.get("Blixard-Env", ""))
        sandbox_env = parse_env(json.loads(header or "{}"))
        cell_env = parse_env(body.get("env_vars") or {})
        with context.lock:
            worker, warning = context.prepare(sandbox_env)
            if select.select([self.connection], [], [], 0)[0]:
                return  # The client disconnected during an earlier cell or the start.
            # Before the submit, or the backlog could drop the cell's own output.
            with worker.backlog.lock:
                worker.submit(code, sandbox_env, cell_env)
                self.start_response(200)
                if warning:
                    self.send_chunk(output_event("stderr", warning) + b"\n")
                for line in worker.events(self.connection):
                    self.send_chunk(line + b"\n")
            self.send_chunk(b"")

    def reply(self, status: int, body: object) -> None:
        self.start_response(status)
        self.send_chunk(json.dumps(body).encode())
        self.send_chunk(b"")

    def start_response(self, status: int) -> None:
        self.send_response_only(status)
        self.send_header("Content-Type", "application/json")
        self.send_header("Transfer-Encoding", "chunked")
        self.send_header("Connection", "close")
        with suppress(OSError):
            self.end_headers()

    def send_chunk(self, data: bytes) -> None:
        # After a disconnect, the rest of the cell's events must still be consumed.
        with suppress(OSError):
            self.wfile.write(b"%x\r\n%b\r\n" % (len(data), data))


class Context:
    def __init__(self, name: str, language: str, cwd: str) -> None:
        if not os.path.isdir(cwd):
            raise ValueError(f"`{cwd}` is not a directory")
        self.info = {"id": name, "language": language, "cwd": cwd}
        self.lock = threading.Lock()
        self.worker: Worker | None = None

    def prepare(self, env: dict[str, str]) -> tuple[Worker, str]:
        """Returns a running worker, and a warning if the last one died between cells."""
        warning = ""
        if worker := self.worker:
            if worker.process.poll() is not None:
                warning = "" if worker.is_exit_known else worker.describe_exit() + "\n"
            elif not worker.must_restart_for(env):
                return worker, ""
            worker.close()
            self.worker = None
        self.worker = start_worker(self.info["language"], self.info["cwd"], env)
        return self.worker, warning

    def stop(self) -> None:
        # The kill ends a running cell, which holds the lock.
        if worker := self.worker:
            worker.kill()
        with self.lock:
            if worker and worker is self.worker:
                worker.close()
                self.worker = None


CONTEXTS = {name: Context(name, name, os.getcwd()) for name in LANGUAGES}


def find_context(name: str) -> Context:
    if context := CONTEXTS.get(name):
        return context
    raise RequestError(404, f"context `{name}` does not exist")


def parse_env(variables: Any) -> dict[str, str]:
    for name, value in dict(variables).items():
        if not name or "=" in name or "\0" in name + value:
            raise ValueError(f"invalid environment variable `{name}`")
    return dict(variables)


def start_worker(language: str, cwd: str, env: dict[str, str]) -> Worker:
    if language == "bash":
        return Worker(BashChannel(), cwd, env)
    # Python searches the directory of `pip install --user` only if it exists at startup.
    with suppress(OSError):
        os.makedirs(site.getusersitepackages(), exist_ok=True)
    if find_spec("ipykernel"):
        try:
            import ipython_kernel

            return Worker(ipython_kernel.Channel(), cwd, env)
        except Exception as error:
            print(f"IPython did not start, so magics are off: {error}", file=sys.stderr)
    return Worker(PlainChannel(), cwd, env)


class Channel(Protocol):
    """Carries cells to a worker, and their events back."""

    command: list[str]
    stdin: int

    def connect(self, process: subprocess.Popen[bytes]) -> None:
        """Returns once the worker accepts cells."""

    def submit(self, code: str, lasting: dict[str, str], own: dict[str, str]) -> None:
        """Starts a cell. The `own` variables apply only to this cell."""

    def receive(self) -> list[bytes]:
        """Returns the available events, without waiting. A cell's last one is `end`."""

    def fileno(self) -> int: ...

    def close(self) -> None: ...


class Worker:
    """The server's end of a worker process."""

    def __init__(self, channel: Channel, cwd: str, env: dict[str, str]) -> None:
        self.channel, self.env, self.cells = channel, env, 0
        self.is_exit_known = self.is_killed = False
        self.process = subprocess.Popen(
            channel.command,
            stdin=channel.stdin,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            cwd=cwd,
            env={**os.environ, **env},
            start_new_session=True,
        )
        try:
            channel.connect(self.process)
            self.backlog = Backlog([self.process.stdout, self.process.stderr])
        except Exception:
            self.close()
            raise

    def must_restart_for(self, env: dict[str, str]) -> bool:
        """The template's worker started without the sandbox's variables."""
        changed = dict(env.items() - self.env.items())
        return not self.cells and any(map(STARTUP_VARIABLES.fullmatch, changed))

    def submit(self, code: str, env: dict[str, str], cell_env: dict[str, str]) -> None:
        # A sandbox that was created from a snapshot may have new variables.
        changed = dict(env.items() - self.env.items())
        self.env = env
        self.cells += 1
        self.channel.submit(code, changed, cell_env)

    def events(self, client: socket.socket) -> Iterator[bytes]:
        """Yields the events of a cell, and interrupts it if the client disconnects."""
        yield event("number_of_executions", execution_count=self.cells)
        pipes = {self.process.stdout: "stdout", self.process.stderr: "stderr"}
        decoders = {it: codecs.getincrementaldecoder("utf8")("replace") for it in pipes}
        watched: list[Any] = [client, self.channel, *pipes]
        signals: list[tuple[float, int]] = []
        for pipe, name in pipes.items():
            if text := decoders[pipe].decode(self.backlog.take(pipe)):
                yield output_event(name, text)
        while True:
            # EOF is not enough: a child of the worker may keep the channel open.
            status = self.process.poll()
            if client in select.select(watched, [], [], 0.5)[0]:
                watched.remove(client)
                signals = [(time.monotonic() + wait, it) for wait, it in INTERRUPTS]
            if signals and time.monotonic() >= signals[0][0]:
                self.send_signal(signals.pop(0)[1])
            lines = self.channel.receive()
            # After the channel, so that all output that preceded `end` is included.
            for pipe, name in pipes.items():
                if text := decoders[pipe].decode(read(pipe, watched)):
                    yield output_event(name, text)
            yield from (limit_size(it) for it in lines if it.startswith(b"{"))
            if b"end" in lines:
                return
            if status is not None:
                self.is_exit_known = client in watched
                yield error_event("ContextExited", self.describe_exit())
                return

    def describe_exit(self) -> str:
        status = self.process.returncode
        cause = f"exited with status {status}"
        if self.is_killed:
            cause = "was stopped, on request or because a cell ignored its interrupt,"
        elif status == -signal.SIGKILL:
            cause = "was killed, probably because the sandbox ran out of memory,"
        return f"the context {cause} and lost its state; it restarts empty"

    def send_signal(self, number: int) -> None:
        if self.process.returncode is None:
            self.is_killed |= number == signal.SIGKILL
            with suppress(OSError):
                os.killpg(self.process.pid, number)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)
        self.process.wait()

    def close(self) -> None:
        self.kill()
        self.channel.close()


class Backlog:
    """Reads a worker's pipes between cells, so that a server that a cell started never
    blocks on its output. The next cell gets the end of that output.

    A cell holds `lock` while it reads the pipes itself. The thread ends when the worker
    and all its children have closed them.
    """

    def __init__(self, pipes: list[Any]) -> None:
        self.lock = threading.Lock()
        self.unread: dict[Any, bytes] = {}
        threading.Thread(target=self.drain, args=[pipes], daemon=True).start()

    def drain(self, pipes: list[Any]) -> None:
        while pipes:
            for pipe in select.select(pipes, [], [])[0]:
                # A cell may have emptied the pipe meanwhile, so this must not wait for data.
                with self.lock:
                    data = self.take(pipe) + read(pipe, pipes)
                    self.unread[pipe] = data[-BACKLOG_BYTES_MAX:]

    def take(self, pipe: Any) -> bytes:
        """The caller holds `lock`."""
        return self.unread.pop(pipe, b"")


class PlainChannel:
    """A socket that is the worker's stdin. The worker writes one event per line."""

    command = [sys.executable, plain_kernel.__file__]

    def __init__(self) -> None:
        self.socket, self.remote = socket.socketpair()
        self.stdin, self.pending = self.remote.fileno(), bytearray()

    def connect(self, process: subprocess.Popen[bytes]) -> None:
        self.remote.close()

    def submit(self, code: str, lasting: dict[str, str], own: dict[str, str]) -> None:
        self.socket.sendall(json.dumps([code, lasting, own]).encode() + b"\n")

    def receive(self) -> list[bytes]:
        data = read(self.socket, [self.socket])
        self.pending += data
        if b"\n" not in data:
            return []
        *lines, self.pending = self.pending.split(b"\n")
        return [bytes(it) for it in lines]

    def fileno(self) -> int:
        return self.socket.fileno()

    def close(self) -> None:
        self.socket.close()


class BashChannel(PlainChannel):
    command = ["bash", "--norc", "-c", BASH_WORKER]

    def submit(self, code: str, lasting: dict[str, str], own: dict[str, str]) -> None:
        cell = f"export PWD {assignments(lasting)}; {assignments(own)} "
        self.socket.sendall(f"{cell}. /dev/fd/9 9<<<{shlex.quote(code)}\0".encode())


def assignments(env: dict[str, str]) -> str:
    return " ".join(f"{shlex.quote(name)}={shlex.quote(env[name])}" for name in env)


def read(source: Any, watched: list[Any]) -> bytes:
    """Returns the available bytes. At EOF, removes the source from `watched`."""
    if source in watched and select.select([source], [], [], 0)[0]:
        with suppress(ConnectionError):
            if data := os.read(source.fileno(), 1 << 16):
                return data
        watched.remove(source)
    return b""


def limit_size(line: bytes) -> bytes:
    if len(line) <= RESULT_BYTES_MAX:
        return line
    return error_event("ValueError", f"the result exceeds {RESULT_BYTES_MAX} bytes")


def output_event(stream: str, text: str) -> bytes:
    return event(stream, text=text, timestamp=time.time_ns())


def error_event(name: str, value: str) -> bytes:
    return event("error", name=name, value=value, traceback="")


def main() -> None:
    # bash cannot trap a signal that its parent ignores.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    # pip installs a user's scripts here, and no login shell has added it.
    scripts = os.path.join(site.getuserbase(), "bin")
    os.environ["PATH"] = os.pathsep.join([scripts, *os.get_exec_path()])
    # The plain kernel must start in the sandbox, because it does not reseed `random`.
    default = CONTEXTS["python"]
    if find_spec("ipykernel") and type(default.prepare({})[0].channel) is PlainChannel:
        default.stop()
    Server(ADDRESS, Handler).serve_forever()


if __name__ == "__main__":
    main()
