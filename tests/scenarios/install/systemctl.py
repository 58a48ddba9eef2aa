"""A stand-in for systemctl on a test machine. It runs the shipped units with their drop-ins and users.

MACHINE names the machine's directory, which has the units, the programs, the logs and the process ids.
"""

import os
import select
import shlex
import signal
import socket
import subprocess
import sys
from pathlib import Path

HOME = Path(os.environ["MACHINE"])
TIMEOUT_SECONDS = 55


def read_unit(unit):
    """The last value of each key."""
    name, at, instance = unit.partition("@")
    drop_ins = Path(f"/etc/systemd/system/{unit}.service.d").glob("*.conf")
    text = "".join(path.read_text() for path in [HOME / f"units/{name}{at}.service", *drop_ins])
    text = text.replace("%I", instance.replace("-", "/")).replace("/usr/bin/dfs", f"{HOME}/bin/dfs")
    return dict(line.split("=", 1) for line in text.splitlines() if "=" in line)


def start(unit):
    keys = read_unit(unit)
    if "ExecStartPre" in keys:
        subprocess.run(shlex.split(keys["ExecStartPre"].removeprefix("-")), check=False)

    log_file = HOME / f"log/{unit}.log"
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notify, log_file.open("ab") as log:
        notify.bind(f"/run/notify-{os.getpid()}-{unit}")
        os.chmod(notify.getsockname(), 0o666)
        notify.settimeout(TIMEOUT_SECONDS)
        process = subprocess.Popen(
            shlex.split(keys["ExecStart"]),
            stdout=log,
            stderr=log,
            env=os.environ | {"NOTIFY_SOCKET": notify.getsockname()},
            user=keys.get("User"),
            group=keys.get("Group"),
            extra_groups=[],
            umask=int(keys.get("UMask", "022"), 8),
            start_new_session=True,
        )
        (HOME / f"{unit}.pid").write_text(str(process.pid))
        while b"READY=1" not in notify.recv(4096):
            pass


def stop(unit):
    process = os.pidfd_open(int((HOME / f"{unit}.pid").read_text()))
    signal.pidfd_send_signal(process, signal.SIGTERM)
    assert select.select([process], [], [], TIMEOUT_SECONDS)[0], f"{unit} does not stop"


if __name__ == "__main__":
    action = {"enable --now": start, "disable --now": stop}[" ".join(sys.argv[1:3])]
    for argument in sys.argv[3:]:
        action(argument)
