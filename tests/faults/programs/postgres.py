"""PostgreSQL under pgbench. Every commit is synced, and only a kill of its mount may stop the server."""

import os
import shutil
import signal
import subprocess
import time
from pathlib import Path

from .program import CommandError, Program, losses, output_of

BIN = max(Path("/usr/lib/postgresql").glob("*/bin"), default=Path("/usr/lib/postgresql/15/bin"))
# An abstract socket, in the worker's own network namespace.
SOCKET = "@postgres"
ENVIRONMENT = {"PATH": f"{BIN}:{os.defpath}", "PGHOST": SOCKET, "PGUSER": "postgres"}
AS_POSTGRES = {"user": "postgres", "group": "postgres", "extra_groups": [], "env": ENVIRONMENT}
SETTINGS = [
    "--listen_addresses=",
    f"--unix_socket_directories={SOCKET}",
    # This kind ends with the worker's IPC namespace.
    "--dynamic_shared_memory_type=sysv",
    # Tables are read and written during the faults, not only the WAL.
    "--shared_buffers=2MB",
    "--checkpoint_timeout=30s",
]
SUMS = """select sum(abalance) from pgbench_accounts union select sum(tbalance) from pgbench_tellers
    union select sum(bbalance) from pgbench_branches union select sum(delta) from pgbench_history"""


def query(sql):
    return output_of("psql", "-XAtc", sql, **AS_POSTGRES).split()


class Postgres(Program):
    name = "postgres"
    needs = (BIN / "postgres", BIN / "pgbench")
    needs_hard_mount = True
    rest_seconds = 0.1
    server = None

    def prepare(self):
        shutil.chown(self.directory, "postgres", "postgres")
        output_of("initdb", "--data-checksums", "--auth=trust", "--no-sync", self.directory, **AS_POSTGRES)
        self.start()
        output_of("pgbench", "--initialize", "--quiet", **AS_POSTGRES)
        self.close()

    def start(self):
        # The pid of a killed server may be in use in this new namespace.
        (self.directory / "postmaster.pid").unlink(missing_ok=True)
        self.server = subprocess.Popen(["postgres", "-D", self.directory, *SETTINGS], **AS_POSTGRES)
        while subprocess.run(["pg_isready", "--quiet"], **AS_POSTGRES).returncode != 0:
            if self.server.poll() is not None:
                raise CommandError(f"postgres exited with {self.server.returncode}")
            time.sleep(1)

    def close(self):
        self.server.send_signal(signal.SIGINT)
        assert self.server.wait() == 0, "postgres did not shut down cleanly"

    def step(self):
        if not self.server:
            self.start()

        script = Path(__file__).with_name("pgbench.sql")
        command = ["pgbench", "--no-vacuum", "--client=2", "--rate=5", "--transactions=10", "--file", script]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=ENVIRONMENT) as pgbench:
            for line in pgbench.stdout:
                if line.startswith("committed "):
                    self.record.acknowledged(line.split()[1])
                    self.record.synced()
                    self.record.busy()
        if pgbench.returncode != 0:
            raise CommandError(f"pgbench exited with {pgbench.returncode}")

    def check(self, events):
        self.start()
        yield from losses(events, set(query("select filler from pgbench_history")))
        if len(sums := query(SUMS)) != 1:
            yield f"damaged: the tables have different sums: {sums}"
        output_of("pg_amcheck", "--install-missing", "--heapallindexed", "postgres", **AS_POSTGRES)

        self.close()
        output_of("pg_checksums", "--check", self.directory, **AS_POSTGRES)
