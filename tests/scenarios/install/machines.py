"""Machines with dfs installed. Each has its own network namespace, host name, /etc, /var/lib and /mnt."""

import os
import shutil
import socket
import subprocess
import sys
from pathlib import Path

from harness.basics import PROGRAMS, ROOT, run
from harness.sandbox import kill_processes, new_namespace

from .shell import sh

MACHINES_MAX = 9


class Network:
    """A bridge in the sandbox. machine-N has the address PREFIX + N."""

    def __init__(self, sandbox, prefix="10.0.0."):
        self.sandbox = sandbox
        self.prefix = prefix
        os.environ.update(DFS_METRICS="off", DFS_CHUNKD__RESERVE="1MiB", DFS_MASTER__RESERVE="4MiB")
        sh("ip link add switch up type bridge mcast_snooping 0")

    def hosts(self):
        return "".join(f"{self.prefix}{number} machine-{number}\n" for number in range(1, MACHINES_MAX + 1))


class Machine:
    """Calling it runs a command line as its root."""

    def __init__(self, network, number):
        sandbox = network.sandbox
        self.name = f"machine-{number}"
        self.home = sandbox.work / self.name
        self.install(network.hosts())
        sandbox.log_directories.append(self.home / "log")

        with new_namespace("net"), new_namespace("uts"), new_namespace("mnt"):
            socket.sethostname(self.name)
            run("mount", "--make-rprivate", "/")
            # The user dfs may be unable to enter the build directory.
            run("mount", "--bind", PROGRAMS, self.home / "bin")
            for name in ("run", "etc", "var/lib", "mnt", "srv"):
                run("mount", "--bind", self.home / name, f"/{name}")
            holder = subprocess.Popen(["sleep", "infinity"])
            sandbox.cleanup.callback(holder.wait)
            sandbox.cleanup.callback(kill_processes, os.readlink("/proc/thread-self/ns/net"))

        self.enter = ["nsenter", f"--target={holder.pid}", "--net", "--uts", "--mount"]
        self.environment = os.environ | {
            "MACHINE": str(self.home),
            "PATH": f"{self.home}/sbin:{self.home}/bin:{os.environ['PATH']}",
            "XDG_STATE_HOME": str(self.home / "state"),
        }

        sh(f"ip link add port{number} up master switch type veth peer name eth0 netns {holder.pid}")
        address = f"{network.prefix}{number}/{'64 nodad' if ':' in network.prefix else '24'}"
        self(f"ip link set lo up; ip link set eth0 up; ip address add {address} dev eth0")

    def install(self, hosts):
        for name in ("bin", "sbin", "log", "run", "etc/systemd/system", "var/lib", "mnt", "srv"):
            (self.home / name).mkdir(parents=True)
        shutil.copytree(ROOT / "deploy", self.home / "units")
        script = Path(__file__).with_name("systemctl.py").read_text()
        (self.home / "sbin/systemctl").write_text(f"#!{Path(sys.executable).resolve()} -IS\n{script}")
        (self.home / "sbin/systemctl").chmod(0o755)
        shutil.copy("/etc/ld.so.cache", self.home / "etc")

        for name, text in {
            "hosts": hosts,
            "nsswitch.conf": "hosts: files\n",
            "passwd": "root:x:0:0::/:/bin/sh\ndfs:x:7100:7100::/:/bin/false\n",
            "group": "root:x:0:\ndfs:x:7100:\n",
        }.items():
            (self.home / "etc" / name).write_text(text)

    def __call__(self, command, **more):
        return sh(command, via=self.enter, env=self.environment, seconds=180, **more)

    def spawn(self, command):
        words = [*self.enter, "bash", "-euc", command]
        return subprocess.Popen(words, env=self.environment, stderr=subprocess.PIPE, text=True)
