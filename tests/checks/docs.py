"""The manual agrees with the programs and the repository. The programs are taken from DFS_BIN_DIR; docs/TESTING.md has the conventions."""

import ast
import fnmatch
import functools
import os
import re
import subprocess
import sys
import tempfile
import tomllib
import unittest
from collections.abc import Collection, Iterator
from pathlib import Path
from urllib.parse import unquote

ROOT = Path(__file__).resolve().parents[2]
PROGRAMS = Path(os.environ.get("DFS_BIN_DIR") or ROOT / "target/release")
PAGES = [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]
SETTINGS = ROOT / "docs/reference/settings.md"
FORMATS = ROOT / "docs/FORMATS.md"
CHANGELOG = ROOT / "CHANGELOG.md"
CODE_SPAN = re.compile(r"`([^`]+)`")


def run(*command: str | Path) -> subprocess.CompletedProcess[str]:
    return subprocess.run(command, cwd=ROOT, stdin=subprocess.DEVNULL, capture_output=True, encoding="utf-8", timeout=120, check=False)


@functools.cache
def repository() -> frozenset[str]:
    """All files and directories, including those that are not committed yet."""
    listed = run("git", "ls-files", "-z", "--cached", "--others", "--exclude-standard")
    listed.check_returncode()
    files = [Path(name) for name in listed.stdout.split("\0") if name and (ROOT / name).exists()]
    return frozenset(str(path) for file in files for path in (file, *file.parents))


@functools.cache
def product_source() -> dict[str, str]:
    """The Rust files of the product without tests and comments, and with every string literal on one line."""
    sources = {}
    for name in repository():
        if re.fullmatch(r"(master/)?\w+/src/.*\.rs", name) and not re.search(r"(\b|_)tests?(\b|_)", name):
            text = re.split(r"^#\[cfg\(test\)\]\nmod \w+ \{", (ROOT / name).read_text(encoding="utf-8"), flags=re.MULTILINE)[0]
            sources[name] = re.sub(r"^ *//.*|\\\n\s*", "", text, flags=re.MULTILINE)
    return sources


@functools.cache
def prose(page: Path) -> str:
    """A page without its fenced code blocks."""
    return re.sub(r"^ *```.*?^ *```", "", page.read_text(encoding="utf-8"), flags=re.MULTILINE | re.DOTALL)


def column(text: str, heading: str) -> list[str]:
    """The first cells of the rows of every table whose first column has this heading."""
    tables = re.findall(rf"^\| {heading} \|.*\n\|[-|]+\n((?:\|.*\n)+)", text, re.MULTILINE)
    return [row.split("|")[1].strip() for table in tables for row in table.splitlines()]


def quoted(text: str, heading: str) -> set[str]:
    return {span for cell in column(text, heading) for span in CODE_SPAN.findall(cell)}


def anchors(page: Path) -> set[str]:
    """The anchors that GitHub gives the headings."""
    found: set[str] = set()
    for heading in re.findall(r"^#+ +(.+)", prose(page), re.MULTILINE):
        slug = re.sub(r"[^\w -]", "", re.sub(r"\]\([^)]*\)", "", heading).strip().lower()).replace(" ", "-")
        found.add(next(name for name in (slug, *(f"{slug}-{n + 1}" for n in range(len(found)))) if name not in found))
    return found


def links(page: Path) -> list[str]:
    text = CODE_SPAN.sub("code", prose(page))
    targets = re.findall(r"\]\(([^)\s]+)", text) + re.findall(r"^\[[^\]]+\]: +(\S+)", text, re.MULTILINE)
    return [target for target in targets if not re.match(r"[a-z]+:", target)]


def resolves(page: Path, link: str) -> bool:
    name, _, anchor = unquote(link).partition("#")
    target = (page.parent / name).resolve() if name else page
    if os.path.relpath(target, ROOT) not in repository():
        return False
    return not anchor or (target.suffix == ".md" and anchor in anchors(target))


def expand_braces(path: str) -> list[str]:
    choice = re.search(r"\{([^{}]*)\}", path)
    if not choice:
        return [path]
    return [expanded for word in choice[1].split(",") for expanded in expand_braces(path.replace(choice[0], word, 1))]


def paths(page: Path) -> Iterator[str]:
    """The words in backticks that begin with a top-level directory. Other paths may be of other projects."""
    for span in CODE_SPAN.findall(prose(page)):
        for word in span.split():
            path = word.split(":")[0].rstrip(",;)")
            if "/" in path and path.split("/")[0] in repository() - {"."}:
                yield from expand_braces(path)


def exists(path: str) -> bool:
    # A part of scripts/test, such as `mount/takeover`, looks like a path.
    if f"tests/scenarios/{path.replace('/', '/test_')}.py" in repository():
        return True

    pattern = path.rstrip("/").replace("NAME", "*")
    return pattern in repository() or bool(fnmatch.filter(repository(), pattern))


def in_source(message: str) -> bool:
    """`<name>` stands for one `{…}` of a format string."""
    fragments = re.split(r"<[\w ]+>", message)
    pattern = re.compile(r"\{[^{}]*\}".join(map(re.escape, fragments)))
    longest = max(fragments, key=len)
    return any(longest in text and pattern.search(text) for text in product_source().values())


def releases_by_commit() -> dict[str, str]:
    rows = re.findall(r"^\| (\d+\.\d+\.\d+) \| ([0-9a-f]{7}) \|", prose(FORMATS), re.MULTILINE)
    return {commit: release for release, commit in rows}


def release_commits_in(text: str) -> list[str]:
    return [commit for commit in releases_by_commit() if commit in text]


def accepted_keys(name: str) -> set[str]:
    """The keys that the program lists when it rejects an unknown one."""
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder, name)
        file.write_text("no_such_key = 1\n")
        commands: dict[str, list[str | Path]] = {
            "master.toml": [PROGRAMS / "dfs-master", "--check-config", "--config", file],
            "chunkd.toml": [PROGRAMS / "dfs-chunkd", "--config", file],
            "gateway.toml": [PROGRAMS / "dfs-gateway", "--config", file],
            "client.toml": [PROGRAMS / "dfs-mount", "-f", "-o", f"config={file}", folder],
        }
        error = run(*commands[name]).stderr
    _, found, keys = error.partition("expected one of")
    if not found:
        raise AssertionError(f"no list of the keys of {name} in: {error}")
    return set(CODE_SPAN.findall(keys))


def accepted_mount_options() -> set[str]:
    """The strings in the match arms of the option parser, and in its list of ignored options."""
    (parser,) = [text for name, text in product_source().items() if name.startswith("mount/") and "unknown option '" in text]
    arms = re.findall(r'^ +("\w+"(?:\s*\|\s*"\w+")*) =>', parser, re.MULTILINE)
    ignored = re.findall(r"const IGNORED\b[^;]*", parser)
    return set(re.findall(r'"(\w+)"', " ".join(arms + ignored)))


class Manual(unittest.TestCase):
    def assert_same(self, accepted: set[str], documented: set[str]) -> None:
        self.assertTrue(accepted, "found nothing to check")
        problems = [f"{name} is not in the reference" for name in accepted - documented]
        problems += [f"{name} is in the reference, but not in the program" for name in documented - accepted]
        self.assert_none(problems, accepted)

    def assert_none(self, problems: Collection[str], checked: Collection[object]) -> None:
        self.assertTrue(checked, "found nothing to check")
        if problems:
            self.fail("\n" + "\n".join(sorted(set(problems))))

    def test_generated_pages_are_current(self) -> None:
        done = run(sys.executable, "-B", ROOT / "scripts/generate-reference", "--check")
        self.assertEqual(done.returncode, 0, f"\n{done.stdout}{done.stderr}")

    def test_settings_are_those_of_the_programs(self) -> None:
        for name in ["master.toml", "chunkd.toml", "client.toml", "gateway.toml"]:
            with self.subTest(name):
                section = prose(SETTINGS).partition(f"\n## {name}\n")[2].partition("\n## ")[0]
                self.assert_same(accepted_keys(name), {key.split(".")[0] for key in quoted(section, "Key")})

    def test_environment_variables_are_those_of_the_programs(self) -> None:
        reads = r'(?:env::var(?:_os)?\(|\bvariable\(|\benv = |_VARIABLE: &str = )"([A-Z_]+)"'
        read = {name for text in product_source().values() for name in re.findall(reads, text)}
        self.assert_same(read, quoted(prose(SETTINGS), "Variable"))

    def test_mount_options_are_those_of_the_program(self) -> None:
        documented = {option.split("=")[0] for option in quoted(prose(ROOT / "docs/reference/mount-options.md"), "Option")}
        self.assert_same(accepted_mount_options(), documented)

    def test_links_resolve(self) -> None:
        found = [(page, link) for page in [*PAGES, CHANGELOG] for link in links(page)]
        self.assert_none([f"{page.relative_to(ROOT)}: broken link {link}" for page, link in found if not resolves(page, link)], found)

    def test_only_the_formats_page_names_the_commits_of_releases(self) -> None:
        releases = releases_by_commit()
        problems = [
            f"{page.relative_to(ROOT)}: write {releases[commit]} instead of {commit}"
            for page in {*PAGES, CHANGELOG} - {FORMATS}
            for commit in release_commits_in(page.read_text(encoding="utf-8"))
        ]
        self.assert_none(problems, releases)

    def test_the_formats_page_lists_every_release(self) -> None:
        listed = column(prose(FORMATS), "Release")
        self.assertCountEqual(listed, re.findall(r"^## (\d\S+)", prose(CHANGELOG), re.MULTILINE))

        manifest = tomllib.loads((ROOT / "Cargo.toml").read_text(encoding="utf-8"))
        self.assertIn(manifest["workspace"]["package"]["version"], listed)

    def test_quoted_paths_exist(self) -> None:
        found = [(page, path) for page in PAGES for path in paths(page)]
        self.assert_none([f"{page.relative_to(ROOT)}: no such path {path}" for page, path in found if not exists(path)], found)

    def test_quoted_messages_are_in_the_source(self) -> None:
        folder, problems = ROOT / "docs/operations", []
        for page in folder.glob("*.md"):
            problems += [f"{page.name}: no message in backticks: {cell}" for cell in column(prose(page), "Message") if not CODE_SPAN.search(cell)]
            problems += [f"{page.name}: not in the source: {message}" for message in quoted(prose(page), "Message") if not in_source(message)]
        self.assert_none(problems, quoted(prose(folder / "troubleshooting.md"), "Message"))

    def test_the_commands_of_the_readme_and_the_install_page_are_tested(self) -> None:
        commands = set()
        for page in (ROOT / "README.md", ROOT / "docs/operations/install.md"):
            blocks = re.findall(r"^```sh\n(.*?)^```", page.read_text(encoding="utf-8"), re.MULTILINE | re.DOTALL)
            commands |= {line.partition(" #")[0].strip() for block in blocks for line in block.splitlines()}
            commands |= {span for heading in ("Method", "Command") for span in quoted(prose(page), heading) if " " in span}
        names = ("packages", "containers", "from_source", "three_machines")
        scenarios = [ast.parse((ROOT / f"tests/scenarios/install/test_{name}.py").read_text()) for name in names]
        tested = {node.value for scenario in scenarios for node in ast.walk(scenario) if isinstance(node, ast.Constant)}
        tested |= set(re.findall(r"^exec (.+)", (ROOT / ".ci/run").read_text(), re.MULTILINE))
        self.assert_none([f"no test runs: {command}" for command in commands - tested], commands)

    def test_the_checks_reject_what_is_wrong(self) -> None:
        testing = ROOT / "docs/TESTING.md"
        for link, good in [("../README.md#dfs", True), ("#testing", True), ("../README.md#absent", False), ("absent.md", False), ("../..", False)]:
            self.assertEqual(resolves(testing, link), good, link)
        for path, good in [("tests/checks/", True), ("tests/checks/NAME.py", True), ("tests/absent", False), ("tests/*.absent", False)]:
            self.assertEqual(exists(path), good, path)
        for message, good in [("unknown option '<name>'", True), ("unknown <name> option", False), ("unknown option 'name'", False)]:
            self.assertEqual(in_source(message), good, message)
        self.assertEqual(release_commits_in("`git archive 9fe006fe`, #release-e8adc1a"), ["9fe006f", "e8adc1a"])
        self.assertEqual(release_commits_in("release 0.1.0"), [])


if __name__ == "__main__":
    unittest.main()
