"""Runs rustdoc and rustc on the checkout of a release."""

import json
import os
import subprocess
import tempfile
import tomllib
from pathlib import Path
from typing import Any

Json = dict[str, Any]

CRATE = Path(__file__).resolve().parent.parent
RUSTDOC_FORMAT = 61
RUSTDOC_FLAGS = (
    "-Zunstable-options --output-format=json --document-hidden-items --cap-lints=allow"
)
MANIFEST = tomllib.loads((CRATE / "Cargo.toml").read_text())
SHIPPED: list[str] = MANIFEST["package"]["metadata"]["shipped"]


class Release:
    """The rustdoc JSON and the crate metadata of one checkout, with default features."""

    def __init__(self, checkout: Path) -> None:
        self.checkout = checkout
        workspace = json.loads(
            self.cargo("metadata", "--no-deps", "--format-version=1")
        )
        names = [it["name"] for it in workspace["packages"] if it["name"] in SHIPPED]
        selection = ["--lib", *(f"--package={name}" for name in names)]

        self.metadata: dict[str, Path] = {}
        # Cargo gives each crate its own directory, and rustc needs those of indirect dependencies too.
        self.directories: set[Path] = set()
        output = self.cargo(
            "check", "--message-format=json-render-diagnostics", *selection
        )
        for message in map(json.loads, output.splitlines()):
            # A library that a build script uses has a second file, the rlib.
            files = message.get("filenames", [])
            if len(files) == 1 and files[0].endswith(".rmeta"):
                self.metadata[message["target"]["name"]] = Path(files[0])
            self.directories.update(Path(file).parent for file in files)

        self.cargo("doc", "--no-deps", *selection)
        self.docs: dict[str, Json] = {}
        for crate in sorted(name.replace("-", "_") for name in names):
            doc = json.loads(
                Path(workspace["target_directory"], f"doc/{crate}.json").read_text()
            )
            if doc["format_version"] != RUSTDOC_FORMAT:
                raise SystemExit(
                    f"expected rustdoc format {RUSTDOC_FORMAT}: use Rust 1.100"
                )
            self.docs[crate] = doc

    def cargo(self, *arguments: str) -> str:
        environment = os.environ | {
            "RUSTC_BOOTSTRAP": "1",
            "RUSTDOCFLAGS": RUSTDOC_FLAGS,
        }
        command = ["cargo", *arguments, "--locked"]
        return subprocess.check_output(
            command, cwd=self.checkout, env=environment, text=True
        )

    def errors(self, lines: list[str]) -> dict[str, str]:
        """Maps each line that does not compile against this release to its first error."""
        errors: dict[str, str] = {}
        # An unresolved name hides the type errors. Each round removes at least one line.
        while found := self.compile([line for line in lines if line not in errors]):
            errors |= found
        return errors

    def compile(self, lines: list[str]) -> dict[str, str]:
        command = ["rustc", "--edition=2024", "--crate-type=lib", "--emit=metadata"]
        command += ["--error-format=json", "--cap-lints=allow", "lib.rs"]
        for dependency in MANIFEST["dependencies"]:
            crate = dependency.replace("-", "_")
            if file := self.metadata.get(crate):
                command.append(f"--extern={crate}={file}")
        command += [f"-Ldependency={it}" for it in sorted(self.directories)]
        with tempfile.TemporaryDirectory() as directory:
            root = f'#[macro_use] #[path = "{CRATE}/src/pin.rs"] mod pin; mod pins;'
            Path(directory, "lib.rs").write_text(root)
            Path(directory, "pins.rs").write_text(
                "\n".join(["use crate::pin::*;", *lines])
            )
            result = subprocess.run(
                command, cwd=directory, capture_output=True, text=True
            )

        errors: dict[str, str] = {}
        for diagnostic in map(json.loads, result.stderr.splitlines()):
            if diagnostic["level"] == "error":
                for span in call_sites(diagnostic):
                    if span["file_name"] == "pins.rs":
                        errors.setdefault(
                            lines[span["line_start"] - 2], diagnostic["message"]
                        )
        if result.returncode and not errors:
            raise SystemExit(result.stderr)
        return errors


def call_sites(diagnostic: Json) -> list[Json]:
    """The primary spans of a diagnostic, outside of any macro."""
    spans = []
    for span in diagnostic["spans"]:
        if span["is_primary"]:
            while span["expansion"]:
                span = span["expansion"]["span"]
            spans.append(span)
    return spans
