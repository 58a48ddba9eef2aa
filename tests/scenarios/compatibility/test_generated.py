"""The generator of `scripts/bench --scale` keeps up with the stored formats."""

import os

from scale.bench import Bench


def test_a_generated_namespace_is_sound_and_readable(sandbox):
    site = Bench(sandbox, sandbox.work / "images", "fjall", rounds=1).start("site", 1000, 300)
    site.fsck()
    assert sum(len(files) for _, _, files in os.walk(site.top)) == 1300

    directory, name, *_ = site.samples[-1]
    assert set((site.top / directory / name).read_bytes()) == {0}
