"""A cluster that two users and a confined machine share, for the tests of what each of them may observe."""

from harness.basics import run
from scenarios.everyday.secure_cluster import SecureCluster

ANN, BEN = 1001, 1002


def shell_command(uid, script):
    return ["setpriv", f"--reuid={uid}", f"--regid={uid}", "--clear-groups", "sh", "-ec", script]


def shell(uid, directory, script):
    run(*shell_command(uid, script), cwd=directory)


class Lab(SecureCluster):
    """/home has the private directories of ann and ben, /shared is open to all, and /tenant is a machine's root."""

    def __init__(self, sandbox, masters=1):
        super().__init__(sandbox, masters)
        self.up()
        self.top = self.mount()
        script = f"""
            mkdir -p home/ann home/ben shared tenant
            chown {ANN}:{ANN} home/ann; chown {BEN}:{BEN} home/ben
            chmod 700 home/ann home/ben; chmod 777 shared tenant; sync .
        """
        shell(0, self.top, script)

        self.ann = self.identity("ann", "--user", f"{ANN}:{ANN}")
        self.ben = self.identity("ben", "--user", f"{BEN}:{BEN}")
        self.tenant = self.identity("tenant", "--path", "/tenant")

    def identity(self, name, *options):
        """The options that make dfs use a new identity."""
        path = self.home / "conf" / f"{name}.credential"
        self.dfs("access", "create", name, *options, "--out", path)
        return "--credential", path

    def mount_tenant(self):
        return self.mount("tenant-mount", options=f"noatime,credential={self.tenant[1]}")
