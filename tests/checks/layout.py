"""The source layout: no folder has more than 15 files, and no two sibling folders import each other."""

import ast
import re
import tomllib
import unittest
from collections import Counter, defaultdict
from graphlib import TopologicalSorter
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
FILES_MAX = 15
ONE_FILE_PER_COMMAND = ROOT / "cli/src/commands"
SOURCES = sorted([*ROOT.glob("*/src/**/*.rs"), *ROOT.glob("master/*/src/**/*.rs")])
BENCHMARKS = sorted(ROOT.glob("bench/**/*.py"))


def expand(tree):
    """The paths of a use tree such as `a::{b, c::{d, e}}`."""
    prefix, brace, rest = tree.partition("{")
    if not brace:
        return [tree.split(" as ")[0].strip()]
    paths, depth, start = [], 0, 0
    body = rest[: rest.rindex("}")] + ","
    for at, character in enumerate(body):
        depth += (character == "{") - (character == "}")
        if character == "," and depth == 0:
            if body[start:at].strip():
                paths += [prefix.strip() + path for path in expand(body[start:at])]
            start = at + 1
    return paths


def references(module, text):
    """The absolute paths that a module names by `crate::` or `super::`, outside its comments and its tests."""
    code = re.sub(r"//.*", "", re.split(r"#\[cfg\(test\)\]\n(?:pub\S* )?mod \w+ \{", text)[0])
    use = re.compile(r"\buse ((?:crate|super)::[^;]*);")
    paths = [path for tree in use.findall(code) for path in expand(tree)]
    for path in paths + re.findall(r"\b(?:crate|super)(?:::\w+)+", use.sub("", code)):
        parts = path.split("::")
        base = module[: len(module) - parts.count("super")] if parts[0] == "super" else ()
        yield (*base, *(part for part in parts if part not in ("crate", "super")))


def imports():
    """For each pair of sibling folders, the files of the first that import from the second."""
    found = defaultdict(set)
    for file in SOURCES:
        crate, _, inside = str(file.relative_to(ROOT).with_suffix("")).partition("/src/")
        parts = inside.split("/")
        if any(re.search(r"(\b|_)tests?(\b|_)", part) for part in parts):
            continue
        module = tuple(part for part in parts if part not in ("mod", "lib", "main"))
        for target in references(module, file.read_text()):
            depth = next((at for at, (own, other) in enumerate(zip(module, target, strict=False)) if own != other), None)
            if depth is not None:
                pair = tuple(Path(crate, "src", *path[: depth + 1]) for path in (module, target))
                if all((ROOT / folder).is_dir() for folder in pair):
                    found[pair].add(str(file.relative_to(ROOT)))
    return found


def file_imports(folder):
    """For each module of a crate except its root, the modules that it uses."""
    texts = {}
    for file in folder.rglob("*.rs"):
        parts = file.relative_to(folder).with_suffix("").parts
        texts[tuple(part for part in parts if part not in ("mod", "lib", "main"))] = file.read_text()

    def module_of(path):
        return path if path in texts else module_of(path[:-1])

    graph = {}
    for module, text in texts.items():
        children = [(*module, name) for name in re.findall(r"(?<![\w:])(\w+)::", text)]
        graph[module] = set(map(module_of, [*references(module, text), *children])) - {module, ()}
    return graph


def python_imports(file):
    """The files that a module imports by relative names."""
    for node in ast.walk(ast.parse(file.read_text())):
        if isinstance(node, ast.ImportFrom) and node.level:
            base = file.parents[node.level - 1].joinpath(*(node.module or "").split("."))
            yield from (path.with_suffix(".py") for path in [base, *(base / alias.name for alias in node.names)])


class Layout(unittest.TestCase):
    def test_folders_are_small(self):
        sizes = Counter(file.parent for file in SOURCES + BENCHMARKS if file.parent != ONE_FILE_PER_COMMAND)
        self.assertIn(ROOT / "master/state/src", sizes)
        self.assertIn(ROOT / "bench/suites", sizes)
        self.assertEqual({str(folder): size for folder, size in sizes.items() if size > FILES_MAX}, {})

    def test_no_two_folders_import_each_other(self):
        found = imports()
        self.assertIn((Path("master/src/rpc"), Path("master/src/leader")), found)
        self.assertIn((Path("master/state/src/ops"), Path("master/state/src/kv")), found)
        mutual = [f"{a} -> {b}: {', '.join(sorted(files))}" for (a, b), files in sorted(found.items()) if (b, a) in found]
        self.assertFalse(mutual, "\n" + "\n".join(mutual))

    def test_the_package_for_cargo_install_has_every_program_and_its_libraries(self):
        root = tomllib.loads((ROOT / "Cargo.toml").read_text())
        mains = sorted(ROOT.glob("*/src/main.rs"))
        self.assertEqual(sorted(ROOT / program["path"] for program in root["bin"]), mains)
        for main in mains:
            files = [main] if main.with_name("lib.rs").exists() else main.parent.rglob("*.rs")
            named = {name for file in files for name in re.findall(r"(\w+)::", file.read_text())}
            manifest = tomllib.loads((main.parents[1] / "Cargo.toml").read_text())
            needed = {name for name in [*manifest["dependencies"], manifest["package"]["name"]] if name.replace("-", "_") in named}
            self.assertIn("dfs-env", needed)
            self.assertEqual(needed - root["dependencies"].keys(), set(), main)

    def test_the_files_of_the_command_line_tool_form_no_cycle(self):
        graph = file_imports(ROOT / "cli/src")
        self.assertIn(("commands", "status"), graph[("commands",)])
        self.assertIn(("context",), graph[("commands", "status")])
        TopologicalSorter(graph).prepare()

    def test_the_files_and_the_folders_of_the_benchmarks_form_no_cycle(self):
        files = {file: set(python_imports(file)) & set(BENCHMARKS) for file in BENCHMARKS}
        self.assertIn(ROOT / "bench/suites/trees.py", files[ROOT / "bench/features/history.py"])
        TopologicalSorter(files).prepare()

        folders = defaultdict(set)
        for file, used in files.items():
            folders[file.parent] |= {other.parent for other in used} - {file.parent, ROOT / "bench"}
        TopologicalSorter(folders).prepare()

    def test_references_are_resolved(self):
        text = "use super::{x, y::{Z as W}};\nfn f() { crate::q::r() } // crate::no\n#[cfg(test)]\nmod tests {\nuse crate::no;"
        self.assertEqual(list(references(("a", "b"), text)), [("a", "x"), ("a", "y", "Z"), ("q", "r")])


if __name__ == "__main__":
    unittest.main()
