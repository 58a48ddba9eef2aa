"""Groups, capabilities and mount flags of callers that /proc shows only in part."""

import os

from mounts import AS_USER, OWN_PID_NAMESPACE, USER, WITHOUT_PTRACE, MountTest, run

GROUP = 4321
AS_MEMBER = ["setpriv", f"--reuid={USER}", f"--regid={USER}", f"--groups={GROUP}"]


class Rights(MountTest):
    def setUp(self):
        super().setUp()
        self.file = self.top / "file"
        self.file.write_text("text")
        os.chown(self.file, 0, GROUP)
        self.file.chmod(0o640)

    def test_capabilities_apply_without_ptrace(self):
        _, top = self.mount(WITHOUT_PTRACE)
        capable = [*AS_USER, "--inh-caps=+dac_read_search,+chown", "--ambient-caps=+dac_read_search,+chown"]
        self.assertEqual(run(*capable, "cat", top / "file"), b"text")

        run(*capable, "chown", "99", top / "file")
        self.assertEqual(self.file.stat().st_uid, 99)

    def test_the_root_of_a_user_namespace_has_its_files_without_ptrace(self):
        _, top = self.mount(WITHOUT_PTRACE)
        script = 'cd "$0"; echo mine >own; chmod 0 own; mkdir -m 0 dir; mv own dir; cat dir/own; cat file 2>/dev/null || echo refused'
        self.assertEqual(run(*AS_USER, "unshare", "--map-root-user", "sh", "-ec", script, top), b"mine\nrefused\n")

    def test_groups_apply_with_the_proc_of_an_outer_namespace(self):
        mount, top = self.mount(OWN_PID_NAMESPACE)
        inside = ["nsenter", "--pid", "--target", *mount.children()]
        self.assertEqual(run(*inside, *AS_MEMBER, "cat", top / "file"), b"text")

    def test_groups_apply_with_hidepid(self):
        run("mount", "-t", "proc", "-o", "hidepid=2,gid=99", "proc", "/proc")
        self.addCleanup(run, "umount", "--lazy", "/proc")
        _, top = self.mount(WITHOUT_PTRACE)
        self.assertEqual(run(*AS_MEMBER, "cat", top / "file"), b"text")

    def test_the_flags_of_another_mount_namespace_apply_without_ptrace(self):
        os.utime(self.file, (1, 2))
        mount, top = self.mount(WITHOUT_PTRACE)
        script = 'mount -o remount,bind,noatime "$0"; exec "$@"'
        run("unshare", "--mount", "sh", "-ec", script, mount.path, *AS_MEMBER, "cat", top / "file")
        self.assertEqual((top / "file").stat().st_atime, 1)
