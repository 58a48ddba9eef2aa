"""Samba and the S3 gateway in front of a system, each on a machine of its own."""

import functools

from harness.basics import ROOT as CHECKOUT
from harness.basics import wait_for
from harness.settings import write_settings

from ..processes import ORDINARY, ROOT, User
from ..systems.dfs import Dfs
from ..systems.site import Machine
from ..systems.system import Mount, System
from .steps import warmed

PASSWORD = "bench"
SMB_PORT = 445
S3_PORT = 7301
SAMBA_DIRECTORIES = ("private dir", "lock directory", "state directory", "cache directory", "pid directory", "ncalrpc dir")


@functools.cache
def samba(system: System) -> Mount:
    """Serves the directory `share` with deploy/smb.conf. Returns the mount, which is as the manual's."""
    mount = warmed(system.mount("samba", "flush_on_close", "snapshot_times"))
    mount.machine.run("mkdir", mount.path / "share")

    own = [f"{name} = {system.site.folder('samba/' + name.split()[0])}" for name in SAMBA_DIRECTORIES]
    own += [f"log file = {system.site.logs}/smbd.log", "interfaces = 127.0.0.1/8"]
    example = (CHECKOUT / "deploy/smb.conf").read_text().replace("/mnt/dfs", str(mount.path))
    config = system.site.directory / "smb.conf"
    config.write_text(example.replace("[global]", "\n".join(["[global]", *own])))

    for user in (ROOT, ORDINARY):
        mount.machine.run("smbpasswd", "-c", config, "-s", "-a", user.name, input=f"{PASSWORD}\n" * 2)
    mount.machine.start("smbd", "smbd", "--foreground", "--no-process-group", "-s", config)
    wait_for("Samba listens", lambda: mount.machine.is_listening(SMB_PORT))
    return mount


def smb_variables(user: User) -> dict[str, str]:
    return {"USER": user.name, "PASSWD": PASSWORD}


@functools.cache
def gateway(system: Dfs) -> Machine:
    machine = system.site.machine("gateway")
    home = system.site.folder("gateway")
    system.dfs("access", "create", "gateway", "--admin", "--out", home / "credential")

    settings = {"credential": home / "credential", "s3": f"{machine.address}:{S3_PORT}", "plain_http": True}
    config = write_settings(home / "gateway.toml", settings)
    machine.start("gateway", system.programs / "dfs-gateway", "--config", config, env=system.environment)
    wait_for("the gateway listens", lambda: machine.is_listening(S3_PORT))
    return machine


@functools.cache
def s3_variables(system: Dfs, user: User) -> dict[str, str]:
    """rclone's remote `s3`. An identity without a user acts as root."""
    name = f"s3-{user.name}"
    identity = [] if user == ROOT else ["--user", f"{user.id}:{','.join(map(str, (user.id, *user.groups)))}"]
    system.dfs("access", "create", name, *identity, "--out", system.site.directory / f"{name}.credential")

    keys = system.json("access", "key", name)
    remote = {
        "TYPE": "s3",
        "PROVIDER": "Other",
        "ENDPOINT": f"http://{gateway(system).address}:{S3_PORT}",
        "ACCESS_KEY_ID": keys["access_key"],
        "SECRET_ACCESS_KEY": keys["secret_key"],
        "NO_CHECK_BUCKET": "true",
    }
    # A retry would hide an error.
    general = {"RCLONE_CONFIG": "/dev/null", "RCLONE_RETRIES": "1", "RCLONE_LOW_LEVEL_RETRIES": "1"}
    return general | {f"RCLONE_CONFIG_S3_{key}": value for key, value in remote.items()}
