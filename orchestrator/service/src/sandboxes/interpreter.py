"""The server behind `run_code` of the e2b-code-interpreter SDKs. Needs Python 3.9.

It runs in the guest, and trusts its requests because the node authenticates them.
Each context has a worker process. Workers start on first use, so that the sandboxes
of one memory snapshot do not share a worker's random seed.

A worker reads cells from a socket. It replies with one JSON event per line, then `end`.
Its stdout and stderr are pipes that the server reads only while a cell runs.
"""

from __future__ import annotations

import ast
import base64
import codecs
import inspect
import io
import json
import linecache
import os
import re
import select
import shlex
import signal
import socket
import socketserver
import subprocess
import sys
import threading
import time
import traceback
import types
from collections.abc import Iterator
from contextlib import suppress
from http.server import BaseHTTPRequestHandler
from typing import Any

ADDRESS = ("127.0.0.1", 49999)
CONTEXTS_MAX = 64  # Further contexts get status 429.
REQUEST_BYTES_MAX = 16 << 20  # A larger request gets status 413.
RESULT_BYTES_MAX = 32 << 20  # A larger result becomes an error of its cell.
INTERRUPT_SECONDS_MAX = 5  # A worker that ignores SIGINT for longer is killed.
LANGUAGES = ("python", "bash")
FORMATS = "html markdown svg png jpeg pdf latex json javascript".split()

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
            if select.select([self.connection], [], [], 0)[0]:
                return  # The client disconnected while an earlier cell ran.
            if not context.worker or context.worker.process.poll() is not None:
                context.worker = Worker(context.info, sandbox_env)
            worker = context.worker
            worker.submit(code, sandbox_env, cell_env)
            self.start_response(200)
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

    def stop(self) -> None:
        if worker := self.worker:
            worker.kill()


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


def event(kind: str, **fields: object) -> bytes:
    return json.dumps({"type": kind, **fields}, default=str).encode()


class Worker:
    """The server's end of a worker process."""

    def __init__(self, info: dict[str, str], env: dict[str, str]) -> None:
        self.is_bash, self.env, self.cells = info["language"] == "bash", env, 0
        self.channel, remote = socket.socketpair()
        python = [sys.executable, __file__, "worker"]
        with remote:
            self.process = subprocess.Popen(
                ["bash", "--norc", "-c", BASH_WORKER] if self.is_bash else python,
                stdin=remote.fileno(),
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                cwd=info["cwd"],
                env={**os.environ, **env},
                start_new_session=True,
            )

    def submit(self, code: str, env: dict[str, str], cell_env: dict[str, str]) -> None:
        # A sandbox that was created from a snapshot may have new variables.
        changed = dict(env.items() - self.env.items())
        self.env = env
        self.cells += 1
        if self.is_bash:
            cell = f"export PWD {assignments(changed)}; {assignments(cell_env)} "
            cell += f". /dev/fd/9 9<<<{shlex.quote(code)}\0"
        else:
            cell = json.dumps([code, changed, cell_env]) + "\n"
        self.channel.sendall(cell.encode())

    def events(self, client: socket.socket) -> Iterator[bytes]:
        """Yields the events of a cell, and interrupts it if the client disconnects."""
        yield event("number_of_executions", execution_count=self.cells)
        pipes = {self.process.stdout: "stdout", self.process.stderr: "stderr"}
        decoders = {it: codecs.getincrementaldecoder("utf8")("replace") for it in pipes}
        watched: list[Any] = [client, self.channel, *pipes]
        pending, deadline = bytearray(), float("inf")
        while True:
            # EOF is not enough: a child of the worker may keep the channel open.
            status = self.process.poll()
            ready = select.select(watched, [], [], 0.5)[0]
            if client in ready:
                watched.remove(client)
                deadline = time.monotonic() + INTERRUPT_SECONDS_MAX
                self.send_signal(signal.SIGINT)
            if time.monotonic() > deadline:
                self.kill()
            data = read(self.channel, watched)
            # After the channel, so that all output that preceded `end` is included.
            for pipe, name in pipes.items():
                if text := decoders[pipe].decode(read(pipe, watched)):
                    yield event(name, text=text, timestamp=time.time_ns())
            pending += data
            if b"\n" in data:
                *lines, pending = pending.split(b"\n")
                yield from (bytes(it) for it in lines if it.startswith(b"{"))
                if b"end" in lines:
                    return
            if status is not None:
                value = f"the context exited with status {status} and lost its state"
                yield event("error", name="ContextExited", value=value, traceback="")
                return

    def send_signal(self, number: int) -> None:
        if self.process.returncode is None:
            with suppress(OSError):
                os.killpg(self.process.pid, number)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)
        self.process.wait()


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


class Kernel:
    """Runs Python cells in a worker process."""

    def __init__(self) -> None:
        self.channel = socket.socket(fileno=os.dup(0))
        os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
        self.lock = threading.Lock()
        self.loop: Any = None
        # pickle and multiprocessing look for the cells' definitions in `__main__`.
        sys.modules["__main__"] = types.ModuleType("__main__")
        self.names = vars(sys.modules["__main__"])
        self.names.update(display=self.display, _shell=subprocess.call)
        sys.path[0], sys.argv = "", [""]
        sys.meta_path.insert(0, self)
        for stream in sys.stdout, sys.stderr:
            assert isinstance(stream, io.TextIOWrapper)
            stream.reconfigure(encoding="utf8", errors="replace", line_buffering=True)

    def serve(self) -> None:
        for number, line in enumerate(self.channel.makefile("rb"), 1):
            code, changed, cell_env = json.loads(line)
            os.environ.update(changed)
            shadowed = {it: os.environ[it] for it in cell_env if it in os.environ}
            os.environ.update(cell_env)
            try:
                signal.signal(signal.SIGINT, signal.default_int_handler)
                self.run(code, f"<cell {number}>")
                signal.signal(signal.SIGINT, signal.SIG_IGN)
            except BaseException as error:
                signal.signal(signal.SIGINT, signal.SIG_IGN)
                self.report(error)
            for name in cell_env:
                os.environ.pop(name, None)
            os.environ.update(shadowed)
            self.send(b"end")

    def run(self, code: str, name: str) -> None:
        linecache.cache[name] = (len(code), None, code.splitlines(True), name)
        tree = parse_cell(code, name)
        result: ast.expr = ast.Constant(None, lineno=1, col_offset=0)
        if tree.body and isinstance(last := tree.body[-1], ast.Expr):
            result = last.value
            tree.body.pop()
        flags = ast.PyCF_ALLOW_TOP_LEVEL_AWAIT
        self.evaluate(compile(tree, name, "exec", flags, dont_inherit=True))
        expression = ast.Expression(result)
        value = self.evaluate(
            compile(expression, name, "eval", flags, dont_inherit=True)
        )
        if value is not None and not code.rstrip().endswith(";"):
            self.names["_"] = value
            self.display(value, is_main=True)
        self.show_figures()

    def evaluate(self, code: types.CodeType) -> object:
        value = eval(code, self.names)
        if not code.co_flags & inspect.CO_COROUTINE:
            return value
        import asyncio  # Slow to import, and few cells need it.

        self.loop = self.loop or asyncio.new_event_loop()
        task = self.loop.create_task(value)
        try:
            return self.loop.run_until_complete(task)
        finally:
            task.cancel()

    def display(self, *values: Any, is_main: bool = False) -> None:
        for value in values:
            line = event("result", is_main_result=is_main, **representations(value))
            if len(line) > RESULT_BYTES_MAX:
                raise ValueError(f"the result exceeds {RESULT_BYTES_MAX} bytes")
            self.send(line)

    def show_figures(self, **_: object) -> None:
        if pyplot := sys.modules.get("matplotlib.pyplot"):
            figures = [pyplot.figure(it) for it in pyplot.get_fignums()]
            pyplot.close("all")
            self.display(*figures)

    def find_spec(self, name: str, *_: object) -> None:
        """An import hook that makes `pyplot.show` display the open figures."""
        if name == "matplotlib.pyplot":
            agg = __import__("matplotlib.backends.backend_agg").backends.backend_agg
            backend = sys.modules["blixard_inline"] = types.ModuleType("blixard_inline")
            vars(backend).update(FigureCanvas=agg.FigureCanvas, show=self.show_figures)
            sys.modules["matplotlib"].rcParams["backend"] = "module://blixard_inline"

    def report(self, error: BaseException) -> None:
        kind, frames = type(error), error.__traceback__
        while frames and frames.tb_frame.f_globals is not self.names:
            frames = frames.tb_next
        text = "".join(traceback.format_exception(kind, error, frames))
        self.send(event("error", name=kind.__name__, value=str(error), traceback=text))

    def send(self, line: bytes) -> None:
        with suppress(Exception):  # A cell may have closed or replaced the streams.
            sys.stdout.flush()
            sys.stderr.flush()
        with self.lock:
            # The first newline ends an event that SIGINT cut short.
            self.channel.sendall(b"\n%b\n" % line)


def parse_cell(code: str, name: str) -> ast.Module:
    """Rewrites `!command` only where it is a syntax error, and so never in a string."""
    lines = dict(enumerate(code.split("\n"), 1))
    while True:
        try:
            return ast.parse("\n".join(lines.values()), name)
        except SyntaxError as error:
            number = error.lineno or 0
            if not (found := re.match(r"(\s*)!(.*)", lines.get(number, ""))):
                raise
            command = ["bash", "-c", found[2].strip()]
            lines[number] = f"{found[1]}_exit_code = _shell({command!r})"


def representations(value: Any) -> dict[str, object]:
    found: dict[str, object] = {"text": value if type(value) is str else repr(value)}
    if isinstance(value, (dict, list)):
        with suppress(TypeError, ValueError):
            found["json"] = json.loads(json.dumps(value, allow_nan=False))
    for name in FORMATS:
        if hasattr(type(value), f"_repr_{name}_"):
            data = getattr(value, f"_repr_{name}_")()
            found[name] = data[0] if isinstance(data, tuple) else data
    if hasattr(type(value), "savefig"):
        value.savefig(image := io.BytesIO(), format="png", bbox_inches="tight")
        found["png"] = image.getvalue()
    return {
        name: base64.b64encode(data).decode() if isinstance(data, bytes) else data
        for name, data in found.items()
        if data is not None
    }


if __name__ == "__main__":
    # bash cannot trap a signal that its parent ignores.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    if sys.argv[1:] == ["worker"]:
        Kernel().serve()
    else:
        Server(ADDRESS, Handler).serve_forever()
