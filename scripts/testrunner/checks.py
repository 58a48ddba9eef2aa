"""Static checks: formatting, lints, types, documentation, the manual, units and licences."""

import os
import re
from pathlib import Path

from . import arm64, cargo, sources, tools
from .part import Part
from .paths import CACHE, ROOT, SOURCE

EXEMPT = Path(__file__).with_name("lint-exempt.txt")
FORMATTERS = ["format", "buf", "prettier"]
LINTERS = ["clippy", "doc", "docs", "layout", "shellcheck", "ruff", "mypy", "eslint", "tsc"]
GATE = [*FORMATTERS, *LINTERS, "units", "benchmarks", "runner"]
FULL = [*GATE, "deny", "arm64"]
# The parts that run the built programs, from DFS_BIN_DIR.
NEED_PROGRAMS = {"check/docs"}


def language(path: Path) -> str | None:
    """Whether a file is "shell" or "python", by its suffix or its first line."""
    if path.suffix:
        return {".sh": "shell", ".py": "python", ".pyi": "python"}.get(path.suffix)
    with path.open("rb") as file:
        interpreter = re.match(rb"#!.*\b(?:(python)3?|(?:ba|da)?sh)\b", file.readline(200))
    return ("python" if interpreter[1] else "shell") if interpreter else None


def linted(wanted: str) -> list[str]:
    """The files of a language that are not exempt."""
    names = sources.files_of(ROOT) - set(EXEMPT.read_text().splitlines())
    return sorted(name for name in names if language(ROOT / name) == wanted)


def part(check: str, processors: int) -> Part:
    """Installs what the check needs."""
    env: dict[str, str] = {}
    program = None
    match check:
        case "arm64":
            return arm64.part(processors)
        case "format":
            command = ["cargo", "fmt", "--all", "--check"]
        case "buf":
            buf = tools.npm_packages(tools.FORMATTERS) / ".bin/buf"
            command = [str(buf), "format", "--diff", "--exit-code", "proto/proto"]
        case "prettier":
            prettier = tools.npm_packages(tools.FORMATTERS) / ".bin/prettier"
            command = [str(prettier), "--check", "gateway/assets"]
        case "clippy":
            # With the fuzz targets. What follows `--` applies to the project's own crates only.
            command = ["cargo", "clippy", "-q", *cargo.WORKSPACE, "--all-targets", "--features", "dfs-fuzz/targets"]
            command += ["--", "-D", "warnings", "--cfg", "fuzzing"]
        case "doc":
            command = ["cargo", "doc", "-q", *cargo.WORKSPACE, "--no-deps"]
            env = {"RUSTDOCFLAGS": "-D warnings --cfg tokio_unstable"}
        case "docs" | "layout":
            command = ["python3", "-B", f"tests/checks/{check}.py"]
        case "shellcheck":
            tools.debian({"shellcheck": "shellcheck"})
            command = ["shellcheck", *linted("shell")]
        case "ruff":
            command = [str(tools.python_packages(tools.PYTHON_LINTERS) / "ruff"), "check", "--no-cache", *linted("python")]
        case "mypy":
            command = [str(tools.python_packages(tools.PYTHON_LINTERS) / "mypy"), "--strict", "--scripts-are-modules"]
            command += ["--cache-dir", str(CACHE / "mypy")]
            command += [name for name in linted("python") if not name.startswith("tests/")]
        case "eslint":
            env = {"NODE_PATH": str(tools.npm_packages(tools.SCRIPT_LINTERS))}
            command = [f"{env['NODE_PATH']}/.bin/eslint", "--config", "gateway/eslint.config.cjs", "gateway"]
        case "tsc":
            command = [str(tools.npm_packages(tools.SCRIPT_LINTERS) / ".bin/tsc"), "--project", "gateway/jsconfig.json"]
        case "units":
            program = "systemd-analyze"
            tools.debian({program: "systemd"})
            command = [str(ROOT / "tests/checks/units.sh")]
        case "benchmarks":
            command = ["python3", "-B", "tests/checks/benchmarks.py"]
            env = {"PYTHONPATH": os.pathsep.join(str(ROOT / folder) for folder in (".", "tests", "scripts"))}
        case "runner":
            command = ["python3", "-B", "tests/checks/runner.py"]
            env = {"PYTHONPATH": os.fspath(ROOT / "scripts")}
        case "deny":
            program = "cargo-deny"
            tools.crate(program)
            # Advisories need a database from the network: `cargo deny check advisories`.
            command = ["cargo", "deny", "--locked", "check", "--hide-inclusion-graph", "licenses", "bans", "sources"]
        case _:
            raise ValueError(check)
    compiles = check in ("clippy", "doc")
    return Part(
        f"check/{check}",
        command,
        timeout=3600 if compiles else 600,
        load=processors / 2 if compiles else 0.5,
        background=compiles,
        env=env | cargo.ENV if compiles else env,
        cwd=SOURCE if compiles else ROOT,
        unavailable=tools.missing(program or command[0]),
    )
