"""The generators of docs/reference/, which scripts/generate-reference finds and runs.

Each module writes one page. It defines PAGE, the page's file name, and `generate(programs: Path) -> str`,
which gets the directory of the built programs and returns the whole page.
"""

from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
REFERENCE = ROOT / "docs/reference"


class GenerationError(Exception):
    """A page cannot be generated. The message names the cause."""
