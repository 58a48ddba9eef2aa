"""The drill of the manual between two encrypted clusters, and the command line of the mirror's unit."""

import re
import shutil

from harness import manifest
from harness.basics import ROOT, run, wait_for

from .pair import MIB, noise, tree


def test_the_commands_of_the_drill(shared_sites, tmp_path):
    sites = {"A": shared_sites.source, "B": shared_sites.target}
    for site in sites.values():
        key = site.home / "wrapping.key"
        key.write_text(noise(32).hex())
        key.chmod(0o600)
        for name in site.masters:
            site.configure(name, {"wrapping_key_file": key})
        site.restart(*site.masters)
        site.dfs("keys", "enable")

    original, copy = [site.place("mount") / "drill" for site in sites.values()]
    shutil.copytree(ROOT / "docs/design", original)
    (original / "large").write_bytes(noise(3 * MIB))

    def follow(block):
        for line in block.splitlines():
            site = sites[re.fullmatch(r".* # at ([AB])", line)[1]]
            environment = site.environment | {"PATH": f"{site.programs}:{site.environment['PATH']}"}
            with site.network.entered():
                run("bash", "-eo", "pipefail", "-c", line, cwd=tmp_path, env=environment)

    page = (ROOT / "docs/operations/backup.md").read_text()
    drill = page.partition("\n### Rehearse the loss of a site\n")[2].partition("\n#")[0]
    set_up, fail_over, mirror_back, fail_back = re.findall(r"(?s)```sh\n(.*?)```", drill)
    follow(set_up)
    shared_sites.link.cut()
    (original / "written-at-a").touch()
    follow(fail_over)

    shared_sites.link.mend()
    before = shared_sites.link.carried()
    follow(mirror_back + fail_back)
    assert shared_sites.link.carried() - before < MIB
    manifest.compare(tree(original), tree(copy))
    assert (original / "written-at-b").exists() and list(original.glob(".snapshots/*-kept/written-at-a"))


def test_the_units_command_mirrors_until_it_is_stopped(pair):
    unit = (ROOT / "deploy/dfs-mirror@.service").read_text()
    [defaults, command] = re.findall(r"(?m)^(?:Environment|ExecStart)=(.*)", unit)
    command = command.replace("/usr/bin", str(pair.target.programs))
    command = command.replace("/etc/dfs/mirror/%i.credential", str(pair.credential))
    script = f"{defaults} SOURCE={pair.path} TARGET={pair.path}; exec {command}"

    pair.target.spawn(pair.name, ["sh", "-uc", script])
    wait_for("a pass", lambda: pair.status().get("last"))
    assert pair.status()["running"]
    pair.stop()
    assert not pair.status()["running"]
