"""The client of sandbox-tools.sh. Usage: sandbox-tools.py FUNCTION ARGUMENT..."""

import base64
import io
import os
import sys
import time
import zipfile
from functools import partial

import e2b
import e2b_code_interpreter
from e2b import Sandbox
from sandboxes import (
    LIFETIME,
    bash_cells,
    contexts,
    equal,
    eventually,
    get,
    python_cells,
    raises,
)

# The guests are emulated, and the first create of a template builds it.
SECONDS_MAX = 900
OPTIONS = {"timeout": LIFETIME, "request_timeout": SECONDS_MAX, "envs": {"A": "1"}}


def run(check):
    with e2b.Sandbox.create(**OPTIONS) as box:
        globals()[check](box)


def run_notebook(check):
    with e2b_code_interpreter.Sandbox.create(**OPTIONS) as box:
        globals()[check](box)


def output(box, command):
    return box.commands.run(command, timeout=SECONDS_MAX).stdout.strip()


def cell(box, code):
    execution = box.run_code(code, timeout=SECONDS_MAX)
    assert not execution.error, execution
    return execution


def printed(box, code):
    return "".join(cell(box, code).logs.stdout).strip()


def wait_for_page(box, port, path, log):
    deadline = time.monotonic() + SECONDS_MAX
    while (response := get(box, port, path, {"Accept": "*/*"}))[0] != 200:
        assert time.monotonic() < deadline, (response, box.files.read(log))
        time.sleep(1)
    return response[1].decode()


def commands(box):
    box.files.write("a.py", "x\n")
    equal(output(box, "grep -rn --include='*.py' x ."), "./a.py:1:x")
    equal(output(box, "find . -name a.py -printf %p"), "./a.py")
    output(box, "nohup true && ps aux --sort=-rss && node -v && sudo apt-get -v")
    box.files.write("a.c", '#include <stdio.h>\nint main() { puts("42"); }')
    equal(output(box, "make -s a && ./a"), "42")
    equal(output(box, "whoami; sudo whoami 2>&1"), "user\nroot")
    output(box, "nohup python -m http.server -b 127.0.0.1 8000 >server.log 2>&1 &")
    equal(wait_for_page(box, 8000, "/a.py", "server.log"), "x\n")


def packages(box):
    assert "is not signed" in output(box, "! sudo apt-get update 2>&1")
    key = f"{os.environ['MIRROR_URL']}/debian/key.asc"
    output(box, f"sudo curl -fsS -o /etc/apt/trusted.gpg.d/mirror.asc {key}")
    output(box, "sudo apt-get update && sudo apt-get install -y tree && tree --version")
    output(box, "pip install cowsay")
    assert "moo" in output(box, "cowsay -t moo")
    output(box, "sudo npm install -g nanoid")
    equal(len(output(box, "nanoid")), 21)


def vite(box):
    output(box, f"git clone {os.environ['MIRROR_URL']}/site.git")
    output(box, "cd site && npm install")
    output(box, "cd site; nohup npm run dev >../vite.log 2>&1 &")
    assert "/@vite/client" in wait_for_page(box, 5173, "/", "vite.log")
    # Vite has removed the type annotation.
    assert "const answer = 42" in wait_for_page(box, 5173, "/main.ts", "vite.log")


def notebook(box):
    with zipfile.ZipFile(wheel := io.BytesIO(), "w") as archive:
        for name, text in {
            "tiny.py": "value = 42",
            "tiny-1.dist-info/METADATA": "Metadata-Version: 2.1\nName: tiny\nVersion: 1\n",
            "tiny-1.dist-info/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\n",
            "tiny-1.dist-info/RECORD": "",
        }.items():
            archive.writestr(name, text)
    box.files.write("tiny-1-py3-none-any.whl", wheel.getvalue())
    for code in "!pip install --no-index tiny-*.whl", "%pip install cowsay":
        assert "Successfully installed" in printed(box, code)
    assert "moo" in printed(box, "!cowsay -t moo")
    for code in (
        "import cowsay, tiny; print(tiny.value)",
        "%%bash\necho 42",
        "n = 42\n!echo {n}",
        "def f(m):\n  !echo $m\nf(42)",
        "lines = !echo 42\nprint(*lines)",
        "import asyncio; print(asyncio.run(asyncio.sleep(0, 42)))",
    ):
        equal(printed(box, code), "42")
    equal(printed(box, "%%capture\n!echo hidden"), "")
    equal(printed(box, "%cd -q /tmp\n!pwd"), "/tmp")
    equal(box.run_code("%missing").error.name, "UsageError")
    equal(box.run_code("exit()").error.name, "SystemExit")
    equal(cell(box, "n").text, "42")
    killed = box.run_code("import os; os.kill(os.getpid(), 9)").error
    assert "out of memory" in killed.value, killed
    equal(printed(box, "%%bash\necho 42"), "42")


def results(box):
    for code in (
        "import matplotlib.pyplot as plt\nplt.plot([1, 4, 9])\nplt.show()",
        "plt.bar(['a', 'b'], [1, 2]);",
        "from PIL import Image\nImage.new('RGB', (8, 8))",
    ):
        execution = cell(box, code)
        equal(execution.logs.stderr, [])
        (image,) = execution.results
        equal(base64.b64decode(image.png)[:4], b"\x89PNG")
    cell(box, "import pandas as pd; days = pd.to_datetime(['2020-01-02', None])")
    (table,) = cell(box, "pd.DataFrame({'n': [1.5, None], 'day': days})").results
    equal(table.data, {"n": [1.5, None], "day": ["2020-01-02T00:00:00", None]})
    assert "<table" in table.html and "1.5" in table.text, table


def cells(box):
    """IPython passes the checks of the plain kernel."""
    run_code = partial(box.run_code, timeout=SECONDS_MAX)
    python_cells(run_code)
    bash_cells(partial(run_code, language="bash"))
    contexts(box)
    cell(box, "kept = 7")
    box.pause()
    equal(cell(box.connect(), "kept").text, "7")


def random_numbers():
    code = "import numpy, random; print(random.random(), numpy.random.random())"
    numbers = []
    for _ in range(2):
        with e2b_code_interpreter.Sandbox.create(**OPTIONS) as box:
            numbers += printed(box, code).split()
    assert len(set(numbers)) == 4, numbers


def verbose_child(box):
    # A call through PyDLL keeps the GIL, so no thread of the kernel can read the pipe.
    code = "import ctypes; ctypes.PyDLL(None).write(2, b'x' * 200_000, 200_000);"
    equal(len("".join(cell(box, code).logs.stderr)), 200_000)
    # Like a server that logs its requests, this child writes while no cell runs.
    box.commands.run("mkfifo go")
    script = "read line <go; seq 50000; touch done"
    cell(box, f"import subprocess; child = subprocess.Popen({script!r}, shell=True)")
    output(box, "echo >go")
    eventually(lambda: box.files.exists("done"))


def home_volume():
    volume = e2b.Volume.create("home")
    create = e2b_code_interpreter.Sandbox.create
    with raises(e2b.SandboxException, "works in /home/user"):
        create(volume_mounts={"/home/user": volume}, **OPTIONS)
    with create(volume_mounts={"/home/user/data": volume}, **OPTIONS) as box:
        cell(box, "import pathlib; pathlib.Path('data/note').write_text('kept')")
    with Sandbox.create(volume_mounts={"/home/user": volume}, **OPTIONS) as box:
        equal(box.files.read("/home/user/note"), "kept")


if __name__ == "__main__":
    # Without this variable, the SDK calls a public service.
    assert "E2B_API_URL" in os.environ, "run sandbox-tools.sh instead"
    globals()[sys.argv[1]](*sys.argv[2:])
