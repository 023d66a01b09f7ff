"""Fails if a new public enum, or a new struct with only public fields, is not #[non_exhaustive].

Reads source text as rustfmt formats it. A type is new if no release of its crate defined that name.
"""

import re
import tomllib

from release import CRATE, SHIPPED

ROOT = CRATE.parent.parent
# Attributes and comments, then a declaration that ends in its line or at its closing bracket.
DECLARATION = re.compile(
    r"^(?P<before>(?: *(?:#\[[^\]]*\]|//).*\n)*)(?P<indent> *)pub (?P<kind>struct|enum) "
    r"(?P<name>\w+)(?P<body>.*[;}]$|(?s:.*?)^(?P=indent)[})])",
    re.MULTILINE,
)
PRIVATE_FIELD = re.compile(r"^ +\w+: |pub\(|\A[^(\n]*\(\s*(?!\s|pub )", re.MULTILINE)
# Types that only tests compile, and released types that have a new name or crate.
EXEMPT = {"Planted"}
# The crates that first released some of the types of another crate.
MOVED_FROM = {"glidefs-client": ["glidefs"]}


def main() -> None:
    found = []
    for manifest in sorted([*ROOT.glob("*/Cargo.toml"), *ROOT.glob("*/*/Cargo.toml")]):
        name = tomllib.loads(manifest.read_text())["package"]["name"]
        if name not in SHIPPED:
            continue
        crates = [name.replace("-", "_"), *MOVED_FROM.get(name, [])]
        files = [it for crate in crates for it in CRATE.glob(f"src/v*/{crate}.rs")]
        lists = re.findall(
            r"// Defined types:(.*)", "".join(it.read_text() for it in files)
        )
        frozen = EXEMPT.union("".join(lists).split())
        for file in sorted(manifest.parent.glob("src/**/*.rs")):
            for it in DECLARATION.finditer(file.read_text()):
                can_grow = it["kind"] == "struct" and PRIVATE_FIELD.search(it["body"])
                if not (
                    can_grow
                    or it["name"] in frozen
                    or "#[non_exhaustive]" in it["before"]
                ):
                    found.append(f"{file.relative_to(ROOT)}: {it['kind']} {it['name']}")
    if found:
        raise SystemExit(
            "\n  ".join(["Make these pub(crate) or #[non_exhaustive]:", *found])
        )


if __name__ == "__main__":
    main()
