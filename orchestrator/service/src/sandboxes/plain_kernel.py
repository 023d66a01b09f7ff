"""The Python kernel for images without ipykernel. It has no magics. Needs Python 3.9.

It reads cells from the socket on stdin, and replies with one JSON event per line, then
`end`. ipython_kernel.py shares the functions at the end of this file.
"""

from __future__ import annotations

import ast
import base64
import importlib
import inspect
import io
import json
import linecache
import os
import re
import signal
import socket
import subprocess
import sys
import threading
import traceback
import types
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

FORMATS = "html markdown svg png jpeg pdf latex json javascript".split()
NO_MAGICS = "magics need ipykernel, which is missing or broken in this template"


class Kernel:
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
        configure_streams()

    def serve(self) -> None:
        for number, line in enumerate(self.channel.makefile("rb"), 1):
            code, changed, cell_env = json.loads(line)
            with cell_environment(changed, cell_env):
                try:
                    signal.signal(signal.SIGINT, signal.default_int_handler)
                    self.run(code, f"<cell {number}>")
                    signal.signal(signal.SIGINT, signal.SIG_IGN)
                except BaseException as error:
                    signal.signal(signal.SIGINT, signal.SIG_IGN)
                    self.report(error)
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
            self.send(event("result", is_main_result=is_main, **representations(value)))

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
            if lines.get(number, "").lstrip().startswith("%"):
                error.msg = NO_MAGICS
            if not (found := re.match(r"(\s*)!(.*)", lines.get(number, ""))):
                raise
            command = ["bash", "-c", found[2].strip()]
            lines[number] = f"{found[1]}_exit_code = _shell({command!r})"


def representations(value: Any) -> dict[str, object]:
    found: dict[str, object] = {"text": value if type(value) is str else repr(value)}
    found["json"] = as_json(value)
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


def as_json(value: object) -> object:
    """Returns None unless the value is a dict or list that JSON can represent."""
    if isinstance(value, (dict, list)):
        with suppress(TypeError, ValueError):
            return json.loads(json.dumps(value, allow_nan=False))
    return None


def event(kind: str, **fields: object) -> bytes:
    return json.dumps({"type": kind, **fields}, default=str).encode()


def configure_streams() -> None:
    for stream in sys.stdout, sys.stderr:
        assert isinstance(stream, io.TextIOWrapper)
        stream.reconfigure(encoding="utf8", errors="replace", line_buffering=True)


@contextmanager
def cell_environment(lasting: dict[str, str], own: dict[str, str]) -> Iterator[None]:
    importlib.invalidate_caches()  # An earlier cell may have installed a package.
    os.environ.update(lasting)
    shadowed = {it: os.environ[it] for it in own if it in os.environ}
    os.environ.update(own)
    try:
        yield
    finally:
        for name in own:
            os.environ.pop(name, None)
        os.environ.update(shadowed)


if __name__ == "__main__":
    Kernel().serve()
