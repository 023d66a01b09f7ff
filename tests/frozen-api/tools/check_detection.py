"""Shows that frozen-api detects breaking changes, by making them in a copy of the sources."""

import json
import os
import re
import shutil
import subprocess
import tempfile
from dataclasses import dataclass
from pathlib import Path

from release import CRATE, call_sites

ROOT = CRATE.parent.parent


@dataclass(frozen=True)
class Mutation:
    name: str
    # Regular expressions and their replacements. The mutated crates must still compile.
    edits: dict[str, str]
    # The expected error code or message, and a word of the pin that must cause it.
    error: str = ""
    item: str = ""


HARMLESS = [
    Mutation("add a function", {r"pub mod shard;": r"\g<0> pub fn added() {}"}),
    Mutation(
        "add a provided trait method",
        {r"pub trait Beside \{": r"\g<0> fn extra(&self) {}"},
    ),
]
BREAKING = [
    Mutation(
        "add a field",
        {
            r"pub struct PruneQuery \{": r"\g<0> pub added: bool,",
            r"= PruneQuery \{": r"\g<0> added: false,",
        },
        "E0063",
        "PruneQuery",
    ),
    Mutation(
        "add a variant",
        {
            r"pub enum BindError \{": r'\g<0> #[error("added")] Added,',
            r"api::BindError::Other \{ \.\. \} =>": "_ =>",
        },
        "E0004",
        "BindError",
    ),
    Mutation(
        "change a signature",
        {r"(pub fn run\()(\s*arguments: impl IntoIterator)": r"\1_: u8,\2"},
        "E0061",
        "glidefs::cli::run",
    ),
    Mutation(
        "add a required trait method",
        {
            r"pub trait Beside \{": r"\g<0> fn added(&self);",
            r"impl.* Beside for .*\{": r"\g<0> fn added(&self) {}",
        },
        "E0046",
        "Beside",
    ),
    Mutation(
        "drop a derive",
        {r"PartialEq, (.*\npub struct HealthDocument )": r"\1"},
        "E0277",
        "HealthDocument",
    ),
    Mutation(
        "make a future not Send",
        {
            r"pub async fn bind\(.*BindError> \{": r"\g<0> let _local = std::rc::Rc::new(());"
        },
        "cannot be sent",
        "glidefs::api::bind",
    ),
    Mutation(
        "remove a hidden re-export",
        {r"MaintenanceConfig as Tidy, ": ""},
        "E0425",
        "glidefs::volume::Tidy",
    ),
]


def main() -> None:
    with tempfile.TemporaryDirectory() as directory:
        copy = Path(directory)
        tracked = subprocess.check_output(
            ["git", "ls-files", "-z"], cwd=ROOT, text=True
        )
        for name in tracked.split("\0"):
            if (ROOT / name).is_file():
                (copy / name).parent.mkdir(parents=True, exist_ok=True)
                shutil.copy(ROOT / name, copy / name)

        if errors := check(copy, HARMLESS):
            raise SystemExit(f"frozen-api rejects harmless changes: {errors}")
        print("accepted:", ", ".join(it.name for it in HARMLESS))

        errors = check(copy, BREAKING)
        for mutation in BREAKING:
            if not any(
                mutation.error in error and mutation.item in pin
                for error, pin in errors
            ):
                raise SystemExit(
                    f"not detected: {mutation.name}; the errors were {errors}"
                )
            print(f"detected: {mutation.name} ({mutation.error})")


def check(copy: Path, mutations: list[Mutation]) -> list[tuple[str, str]]:
    """Applies the mutations, and returns each error in frozen-api with the pin that caused it."""
    # Few crates depend on these, so checking them again is cheap.
    crates = ("glidefs", "glidefs/client", "volume")
    files = [file for it in crates for file in copy.glob(f"{it}/src/**/*.rs")]
    for mutation in mutations:
        for pattern, replacement in mutation.edits.items():
            matching = [file for file in files if re.search(pattern, file.read_text())]
            if not matching:
                raise SystemExit(
                    f"{mutation.name}: no source matches {pattern}; update it"
                )
            for file in matching:
                file.write_text(re.sub(pattern, replacement, file.read_text()))

    # In the usual target directory, Cargo would mistake the mutated crates for the real ones.
    target = (
        ROOT / os.environ.get("CARGO_TARGET_DIR", "target") / "frozen-api-mutations"
    )
    environment = os.environ | {
        "CARGO_TARGET_DIR": str(target),
        "RUSTC_WORKSPACE_WRAPPER": "",
    }
    command = [
        "cargo",
        "check",
        "--quiet",
        "--locked",
        "-pfrozen-api",
        "--message-format=json",
    ]
    result = subprocess.run(
        command, cwd=copy, env=environment, stdout=subprocess.PIPE, text=True
    )

    errors = []
    for event in map(json.loads, result.stdout.splitlines()):
        if (
            event["reason"] == "compiler-message"
            and event["message"]["level"] == "error"
        ):
            diagnostic = event["message"]
            if event["target"]["name"] != "frozen_api":
                raise SystemExit(
                    f"a mutated crate does not compile:\n{diagnostic['rendered']}"
                )
            error = (
                f"{(diagnostic['code'] or {}).get('code', '')} {diagnostic['message']}"
            )
            errors += [
                (error, span["text"][0]["text"]) for span in call_sites(diagnostic)
            ]
    if result.returncode and not errors:
        raise SystemExit("cargo check failed without an error in frozen-api")
    return errors


if __name__ == "__main__":
    main()
