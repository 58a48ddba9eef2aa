"""`dfs top`: whom it charges, and who sees what."""

import pwd

import pytest

from .lab import ANN, BEN, Lab, shell, shell_command

pytestmark = pytest.mark.needs("setpriv")

# Small files, and then a look at each of them.
WORK = "mkdir -p {0}; cd {0}; n=0; while n=$((n + 1)); do echo data > $n; mv $n f$n; cat f$n > /dev/null; sleep 0.02; done"


def work(lab, name, uid, directory):
    lab.spawn(name, shell_command(uid, WORK.format(directory)))
    lab.wait_for(f"{name} works", (directory / "f1").exists)


def measure(lab, *options):
    return lab.json("top", "--interval", "1s", *options)


def measure_work(lab, directories, *options):
    """The first report with writes in each of the directories. A worker or a mount can stall for a whole interval."""

    def complete_report():
        report = measure(lab, *options)
        return directories <= {row["path"] for row in report["directories"] if row["written_bytes_per_second"]} and report

    return lab.wait_for(f"top shows writes in {directories}", complete_report)


def uids(report):
    return {user["uid"] for user in report["users"]}


def paths(report):
    return {directory["path"] for directory in report["directories"]} - {"?"}


def test_work_counts_for_its_user_and_each_sees_its_own(sandbox):
    lab = Lab(sandbox)
    machine = lab.mount_tenant()
    nobody = pwd.getpwnam("nobody").pw_uid
    work(lab, "ann", ANN, lab.top / "home/ann/a/b")
    work(lab, "ben", BEN, lab.top / "home/ben/a/b")
    work(lab, "guest", nobody, machine / "job/out")

    # This comes first: until the leader has seen a user's call, it charges a mount's own requests to root.
    tops = {"/home/ann", "/home/ben", "/tenant/job"}
    assert paths(measure_work(lab, tops, "--depth", 2)) - {"/", "/home", "/tenant"} == tops

    report = measure_work(lab, {"/home/ann/a/b", "/home/ben/a/b", "/tenant/job/out"})
    assert uids(report) == {ANN, BEN, nobody}, report["users"]
    assert all(user["written_bytes_per_second"] for user in report["users"])
    lab.wait_for("top names the guest", lambda: " nobody\n" in lab.dfs("top", "--interval", "1s").stdout)

    own = measure_work(lab, {"/home/ann/a/b"}, *lab.ann)
    assert uids(own) == {ANN}
    assert not [path for path in paths(own) if "ben" in path or "tenant" in path]
    assert own["nodes"] == own["waits"] == []
    assert own["total"]["operations_per_second"] == own["users"][0]["operations_per_second"]

    confined = measure_work(lab, {"/job"}, *lab.tenant, "--depth", 1)
    assert uids(confined) == {nobody}
    assert paths(confined) - {"/"} == {"/job"}
    assert {client["identity"] for client in confined["clients"] + confined["waits"]} == {"tenant"}

    # The same uid, below another root.
    shell(0, lab.top, "mkdir elsewhere")
    namesake = measure(lab, *lab.identity("namesake", "--user", f"{ANN}:{ANN}", "--path", "/elsewhere"))
    assert namesake["users"] == namesake["clients"] == namesake["directories"] == []
