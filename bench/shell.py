"""Command lines, as a user types them."""

import json
import shlex
import subprocess
from dataclasses import dataclass, field
from pathlib import Path

from .processes import TIMEOUT_S, Failure, User

# The same for every user, who may be unable to enter the directories on root's PATH.
ENVIRONMENT = {"PATH": "/usr/local/bin:/usr/bin:/bin", "LC_ALL": "C.UTF-8"}


@dataclass(frozen=True)
class Shell:
    user: User
    directory: Path
    variables: dict[str, str] = field(default_factory=dict)

    def __call__(self, command: str) -> str:
        """Returns the output."""
        # `timeout` kills the whole process group. And a `cwd` on a mount that hangs would block this process.
        script = f"cd {shlex.quote(str(self.directory))}\n{command}"
        done = subprocess.run(
            ["timeout", "--signal=KILL", str(TIMEOUT_S), "sh", "-ec", script],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            errors="replace",
            env=ENVIRONMENT | self.variables,
            user=self.user.id,
            group=self.user.id,
            extra_groups=self.user.groups,
            check=False,
        )
        if done.returncode != 0:
            raise Failure(f"`{command}` exited with {done.returncode}: {(done.stdout + done.stderr).strip()[-500:]}")
        return done.stdout

    def fio(self, options: str) -> dict[str, float]:
        """`bw_bytes`, `iops` and `io_bytes`, summed over the jobs and both directions."""
        text = self(f"fio --name=bench --output-format=json {options}")
        jobs = json.loads(text[text.index("{") :])["jobs"]
        sides = [job[side] for job in jobs for side in ("read", "write")]
        return {name: sum(side[name] for side in sides) for name in ("bw_bytes", "iops", "io_bytes")}
