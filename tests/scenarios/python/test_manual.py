"""The examples of the manual run as one program."""

import os
import re
import sys

from harness.basics import ROOT, run

PAGE = ROOT / "docs/operations/python.md"


def test_the_examples_run(cluster, modules, tmp_path):
    blocks = re.findall(r"^```python\n(.*?)^```", PAGE.read_text(), re.MULTILINE | re.DOTALL)
    runnable = [block for block in blocks if "torch" not in block]
    assert len(runnable) >= 5
    for block in blocks:
        compile(block, PAGE.name, "exec")

    program = tmp_path / "examples.py"
    program.write_text("\n".join(runnable))
    run(sys.executable, "-B", program, env=os.environ | {"PYTHONPATH": str(modules)}, cwd=tmp_path)
    assert (cluster.top / "runs/latest/model.pickle").exists()
