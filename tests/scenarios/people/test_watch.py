"""`dfs watch`: each change once, and only for those who may see it."""

import concurrent.futures
import json
import os
import re
import signal
import subprocess
import threading
import time

import pytest

from harness.basics import PATIENCE, size, wait_for
from scenarios.audit.audited import reconfigure

from .lab import ANN, BEN, Lab, shell

pytestmark = pytest.mark.needs("setpriv", "setfacl")


class Watcher:
    """It has begun when the constructor returns."""

    def __init__(self, lab, *arguments, as_json=True):
        name = f"watch-{os.urandom(4).hex()}"
        self.output, self.errors = lab.home / f"{name}.out", lab.home / f"{name}.err"
        command = [lab.programs / "dfs", "watch", *arguments, *(["--json"] if as_json else [])]
        with self.output.open("w") as output, self.errors.open("w") as errors:
            self.process = subprocess.Popen(command, stdout=output, stderr=errors, env=lab.environment)
        self.start = wait_for("the watch begins", lambda: re.search(r"from position (\S+)\n", self.errors.read_text()))[1]

    def lines(self):
        return self.output.read_text().split("\n")[:-1]

    def changes(self):
        return [json.loads(line) for line in self.lines()]

    def summary(self):
        return [" ".join(filter(None, (one["op"], one["path"], one["new_path"]))) for one in self.changes()]

    def until(self, last):
        """What it has printed before this change."""
        wait_for(last, lambda: last in self.summary())
        return self.summary()[: self.summary().index(last)]

    def end(self):
        return self.process.wait(PATIENCE), self.errors.read_text()


@pytest.fixture
def lab(sandbox):
    return Lab(sandbox)


def test_each_kind_of_change_is_one_line(lab):
    shell(0, lab.top, "mkdir shared/in; touch shared/first; ln shared/first shared/in/link; sync shared")
    watcher = Watcher(lab, lab.top / "shared/in")
    text = Watcher(lab, "/shared/in", as_json=False)
    script = """
        mkdir d; echo data > d/f; sync d/f; chmod 600 d/f; mv d/f d/g; truncate -s 1 d/g; ln -s g d/s; rm d/s
        touch ../elsewhere; echo more >> link; sync link; mv d ../out; mv ../out back; chmod 775 .
        mkdir "$(printf 'x\\n1 remove \\033[2J')" end
    """
    shell(0, lab.top / "shared/in", script)

    shown = [line.replace(f"{lab.top}/shared/in", ".") for line in watcher.until(f"create {lab.top}/shared/in/end")]
    assert shown == [
        *("create ./d", "create ./d/f", "write ./d/f", "attributes ./d/f", "rename ./d/f ./d/g", "write ./d/g"),
        *("create ./d/s", "remove ./d/s", "write ./link", "remove ./d", "create ./back", "attributes ."),
        "create ./x\n1 remove \x1b[2J",
    ]
    wait_for("the text is complete", lambda: len(text.lines()) == len(shown) + 1)
    assert all(line.isprintable() for line in text.lines())
    assert text.lines()[-1].endswith(" create /shared/in/end/")

    with (lab.top / "shared/in/open").open("wb", buffering=0) as file:
        file.write(b"neither synced nor closed")
        watcher.until(f"write {lab.top}/shared/in/open")


def test_each_sees_only_what_it_could_list(lab):
    machine = lab.mount_tenant()
    ann, ben, tenant = (Watcher(lab, "/", *identity) for identity in (lab.ann, lab.ben, lab.tenant))
    lab.refused(1, "Permission denied", *lab.ben, "watch", "/home/ann")
    lab.refused(1, "No such file", *lab.tenant, "watch", "/home")

    script = f"""
        mkdir home/ann/secret; mv home/ann/secret shared/public; mv shared/public home/ann/hidden
        mkdir -m 700 shared/private; mkdir shared/private/plan; rm -r shared/private
        mkdir -m 700 shared/team; setfacl -m u:{BEN}:rx shared/team; mkdir shared/team/notes; rm -r shared/team
        mkdir -m 711 shared/unlisted; mkdir shared/unlisted/name; mv home/ann/hidden tenant/gift
    """
    shell(ANN, lab.top, script)
    shell(0, machine, "mkdir -m 700 own; mkdir own/work end")

    for_ben = ben.until("create /tenant/end")
    assert [line for line in for_ben if not line.startswith("attributes")] == [
        *("create /shared/public", "remove /shared/public", "create /shared/private", "remove /shared/private"),
        *("create /shared/team", "create /shared/team/notes", "remove /shared/team/notes", "remove /shared/team"),
        *("create /shared/unlisted", "create /tenant/gift", "create /tenant/own"),
    ]
    for_ann = ann.until("create /tenant/end")
    assert {"rename /home/ann/secret /shared/public", "remove /shared/private/plan"} <= set(for_ann)
    assert "create /tenant/own/work" not in for_ann
    for_tenant = [line for line in tenant.until("create /end") if not line.startswith("attributes")]
    assert for_tenant == ["create /gift", "create /own", "create /own/work"]
    assert set(ben.changes()[0]) == {"position", "time", "op", "path", "new_path", "is_dir"}

    # Opening a directory does not reveal its past, and closing one hides it.
    shell(ANN, lab.top, "chmod 755 home/ann; mkdir shared/late shared/late/name; chmod 700 shared/late; mkdir shared/end; sync shared")
    replayed = Watcher(lab, "/", "--from", ben.start, *lab.ben).until("create /shared/end")
    assert replayed[: len(for_ben)] == for_ben
    assert not [line for line in replayed if "/home/ann/" in line or "late/name" in line]


def test_a_tenant_sees_nothing_from_before_it_got_its_root(lab):
    def replayed(identity):
        return Watcher(lab, "/", "--from", "0", *identity).until("create /end")

    shell(0, lab.top, "mkdir -m 777 let; mkdir let/previous; rmdir let/previous; sync let")
    new = lab.identity("new", "--path", "/let", "--user", f"{ANN}:{ANN}")
    lab.dfs("access", "set", "tenant", "--path", "/let")
    shell(0, lab.top, "mkdir let/own; sync let")
    lab.dfs("access", "set", "new", "--add-group", 7)
    shell(0, lab.top, "mkdir let/end; sync let")

    assert replayed(new) == replayed(lab.tenant) == ["missed /", "create /own"]
    assert "create /let/previous" in Watcher(lab, "/", "--from", "0", *lab.ben).until("create /let/end")


def test_it_ends_with_the_access(lab):
    shell(ANN, lab.top, "mkdir shared/closed shared/removed shared/removed/last; sync shared")
    closed, removed = (Watcher(lab, f"/shared/{name}", *lab.ben) for name in ("closed", "removed"))
    revoked = Watcher(lab, "/shared", *lab.ann)

    shell(ANN, lab.top, "chmod 700 shared/closed; mkdir shared/closed/secret; rm -r shared/removed")
    status, errors = closed.end()
    assert status == 1 and "Permission denied" in errors
    assert closed.summary() == ["attributes /shared/closed"]
    status, errors = removed.end()
    assert status == 1 and "moved or removed" in errors
    assert removed.summary() == ["remove /shared/removed/last", "remove /shared/removed"]
    assert lab.json("alerts") == []

    lab.dfs("access", "revoke", "ann")
    shell(0, lab.top, "mkdir shared/later")
    status, errors = revoked.end()
    assert status == 1 and "revoked" in errors
    assert "create /shared/later" not in revoked.summary()


def test_it_resumes_and_tells_of_missed_changes(lab):
    first = Watcher(lab, "/shared", *lab.ann)
    shell(0, lab.top, "mkdir shared/a")
    first.until("create /shared/a")
    first.process.terminate()
    status, errors = first.end()
    position = re.search(r"resume with --from (\S+)", errors)[1]
    assert status == 0

    def resumed(position, last):
        watcher = Watcher(lab, "/shared", "--from", position, *lab.ann)
        shell(0, lab.top, f"mkdir shared/{last}")
        return watcher.until(f"create /shared/{last}")

    shell(0, lab.top, "mkdir shared/b; sync shared")
    assert resumed(position, "c") == ["create /shared/b"]
    assert resumed(first.changes()[0]["position"], "d") == ["create /shared/b", "create /shared/c"]
    # These are positions of another log, as after a restore from a backup.
    assert resumed("999999", "e") == resumed(position.split("-")[0] + "-0", "f") == ["missed /shared"]
    lab.refused(2, "expected a position", "watch", "/shared", "--from", "soon")

    reconfigure(lab, {"audit.enabled": False})
    lab.refused(1, "audit.enabled", "watch", "/shared")
    shell(0, lab.top, "mkdir shared/unrecorded; sync shared")
    reconfigure(lab, {"audit.max_size": "1MiB"})
    assert resumed(position, "g")[-2:] == ["create /shared/f", "missed /shared"]

    deep = lab.top.joinpath("home", *["d" * 250] * 12)
    deep.mkdir(parents=True)
    shell(0, deep, "seq 500 | xargs mkdir")
    lab.wait_for("records expire", lambda: lab.json("audit", "verify")["first"] > 100)
    assert resumed(position, "h") == ["missed /shared"]


def test_a_signal_right_after_a_line_does_not_repeat_it(lab):
    command = [lab.programs / "dfs", "watch", "/shared", "--json", "--from"]
    first = Watcher(lab, "/shared")
    first.process.terminate()
    position = first.start

    for number in range(10):
        shell(0, lab.top, f"mkdir shared/{number}; sync shared")
        with subprocess.Popen([*command, position], stdout=subprocess.PIPE, stderr=subprocess.PIPE, env=lab.environment) as watch:
            line = watch.stdout.readline()
            watch.terminate()
            errors = watch.communicate(timeout=PATIENCE)[1].decode()
        assert json.loads(line)["path"] == f"/shared/{number}"
        position = re.search(r"resume with --from (\S+)", errors)[1]


def test_a_failover_loses_and_repeats_nothing(sandbox):
    lab = Lab(sandbox, masters=3)
    watcher = Watcher(lab, "/shared", *lab.ann)
    done = threading.Event()
    made = []

    def work():
        while not done.wait(0.005):
            (lab.top / f"shared/{len(made)}").mkdir()
            made.append(f"create /shared/{len(made)}")

    def wait_for_more():
        wanted = len(made) + 20
        wait_for("the watch advances", lambda: len(watcher.lines()) > wanted)

    with concurrent.futures.ThreadPoolExecutor() as pool:
        worker = pool.submit(work)
        try:
            for _ in range(size(3, 1)):
                wait_for_more()
                leader = lab.leader()
                lab.kill(leader)
                lab.wait_ready()
                lab.start(leader)

            wait_for_more()
            lab.wait_replicated()
            leader = lab.leader()
            lab.freeze(leader)
            wait_for_more()
            lab.processes[leader].send_signal(signal.SIGCONT)
        finally:
            done.set()
        worker.result()

    assert watcher.until(made[-1]) == made[:-1]


def test_a_stalled_watcher_holds_up_nobody_and_catches_up(lab):
    stalled, other = Watcher(lab, "/shared"), Watcher(lab, "/shared")
    deep = lab.top.joinpath("shared", *["d" * 250] * 12)
    stalled.process.send_signal(signal.SIGSTOP)

    # This is more than the connection buffers.
    deep.mkdir(parents=True)
    shell(0, deep, f"seq {size(20_000, 3000)} | xargs mkdir")
    shell(0, lab.top, "mkdir shared/end")

    def has_ended(watcher):
        time.sleep(0.2)
        return any('"/shared/end"' in line for line in watcher.lines()[-1:])

    wait_for("the other watcher has all", lambda: has_ended(other))
    stalled.process.send_signal(signal.SIGCONT)
    wait_for("the stalled watcher has all", lambda: has_ended(stalled))
    assert stalled.lines() == other.lines()
