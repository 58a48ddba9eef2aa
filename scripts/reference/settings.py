"""The tables of the settings reference, from the comments in deploy/*.toml."""

import re
from pathlib import Path

from . import REFERENCE, ROOT, GenerationError

PAGE = "settings.md"
SETTINGS_FILES = ["master.toml", "chunkd.toml", "client.toml", "gateway.toml"]
# A setting in an example file, commented out or not.
SETTING = re.compile(r"(?:# )?([a-z0-9_.]+) = (.*)")


def settings_table(name: str) -> str:
    """After the file's header, each paragraph is a comment followed by the settings that it describes."""
    rows = ["| Key | Value | Meaning |", "|---|---|---|"]
    for paragraph in (ROOT / "deploy" / name).read_text(encoding="utf-8").strip().split("\n\n")[1:]:
        lines = paragraph.splitlines()
        first = next((number for number, line in enumerate(lines) if SETTING.fullmatch(line)), 0)
        if first == 0:
            raise GenerationError(f"deploy/{name}: expected a comment and then a setting, at: {lines[0]}")
        meaning = " ".join(line.removeprefix("# ") for line in lines[:first]).replace("|", r"\|")
        settings: dict[str, str] = {}
        for line in lines[first:]:
            if setting := SETTING.fullmatch(line):
                key = setting[1]
                settings[key] = setting[2]
            else:
                settings[key] += line.lstrip("# ")
        for key, value in settings.items():
            # Of a list of tables, the first shows the form.
            shown = re.sub(r"\},.*\]$", "}, …]", value)
            rows.append(f"| `{key}` | `{shown}` | {meaning} |")
    return "\n".join(rows) + "\n"


def generate(_programs: Path) -> str:
    """The page as it is, with new tables between its markers."""
    page = (REFERENCE / PAGE).read_text(encoding="utf-8")
    for name in SETTINGS_FILES:
        begin, end = f"<!-- generated from deploy/{name} by scripts/generate-reference -->\n", "<!-- end -->\n"
        before, _, rest = page.partition(begin)
        if end not in rest:
            raise GenerationError(f"docs/reference/settings.md lacks the markers for {name}")
        page = f"{before}{begin}\n{settings_table(name)}\n{rest[rest.index(end) :]}"
    return page
