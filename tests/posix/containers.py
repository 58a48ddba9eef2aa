"""Capabilities, user namespaces, bind mounts and idmapped mounts: containers.py DIRECTORY [TEST…]. Runs as root."""

import contextlib
import ctypes
import errno
import fcntl
import os
import stat
import struct
import subprocess
import tempfile
import traceback
import unittest

from promises import OTHER, TOP, USER, Base, as_user, libc, read, set_flags, within, write

# The namespace maps its ids 0 to 65535 to those from BASE.
BASE = 200000
CLONE_NEWNS, CLONE_NEWUSER = 0x20000, 0x10000000
# struct vfs_cap_data, revision 2: CAP_NET_RAW.
FILE_CAPABILITY = struct.pack("<5I", 0x02000001, 1 << 13, 0, 0, 0)


def checked(result):
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result


def in_namespace(work, meanwhile=lambda _pid: None):
    """Runs `work` as the root of a new user namespace; returns the errno that it failed with, or 0."""
    unshared, mapped = os.pipe(), os.pipe()
    pid = os.fork()
    if pid == 0:
        status = 99
        try:
            os.close(mapped[1])
            checked(libc.unshare(CLONE_NEWUSER | CLONE_NEWNS))
            os.close(unshared[1])
            os.read(mapped[0], 1)
            os.setgroups([])
            os.setresgid(0, 0, 0)
            os.setresuid(0, 0, 0)
            work()
            status = 0
        except OSError as error:
            status = error.errno
        except BaseException:
            traceback.print_exc()
        finally:
            os._exit(status)
    os.close(unshared[1])
    try:
        os.read(unshared[0], 1)
        for table in ("uid_map", "gid_map"):
            write(f"/proc/{pid}/{table}", b"0 %d 65536\n" % BASE)
        meanwhile(pid)
    finally:
        for end in (unshared[0], *mapped):
            os.close(end)
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])


def make(name, uid, gid, mode):
    write(name, b"x")
    os.chown(name, uid, gid)
    os.chmod(name, mode)


def owner_and_mode(path):
    found = os.lstat(path)
    return found.st_uid, found.st_gid, oct(stat.S_IMODE(found.st_mode))


def run(*command):
    subprocess.run(command, check=True, timeout=60)


class Mounts(Base):
    def mount_point(self):
        place = tempfile.mkdtemp(prefix="dfs-test.")
        self.addCleanup(os.rmdir, place)
        return place

    def second_mount(self, options="rw"):
        """Mounts the test's directory again, with a dfs-mount of its own."""
        top = TOP
        while not os.path.ismount(top):
            top = os.path.dirname(top)
        place, options = self.mount_point(), f"{options},subdir=/{os.path.relpath(self.dir, top)}"
        server = subprocess.Popen(["dfs-mount", "--foreground", "--log", "error", "-o", options, place])
        self.addCleanup(server.wait, 30)
        self.addCleanup(server.terminate)
        self.assertTrue(within(30, lambda: os.path.ismount(place)))
        return place


class UserNamespaces(Mounts):
    def test_root_changes_the_files_of_its_users(self):
        def work():
            write("f", b"one")
            os.chown("f", 7, 8)
            os.chmod("f", 0)
            write("f", read("f") + b" two")
            os.truncate("f", 5)
            os.setxattr("f", "user.a", b"1")
            self.assertEqual(os.getxattr("f", "user.a"), b"1")
            os.chmod("f", 0o6751)
            os.setxattr("f", "security.capability", FILE_CAPABILITY)
            os.utime("f", (1, 2))

        self.assertEqual(in_namespace(work), 0)
        there = self.second_mount() + "/f"
        self.assertEqual(owner_and_mode(there), (BASE + 7, BASE + 8, "0o6751"))
        self.assertEqual((os.stat(there).st_mtime, read(there)), (2, b"one t"))
        self.assertEqual(os.getxattr(there, "security.capability")[-4:], struct.pack("<I", BASE))

    def test_a_file_capability_survives_the_commit_of_an_earlier_write(self):
        def work():
            with open("f", "wb", buffering=0) as file:
                file.write(b"x")
                os.setxattr("f", "security.capability", FILE_CAPABILITY)
                os.fsync(file.fileno())

        self.assertEqual(in_namespace(work), 0)
        self.assertEqual(os.listxattr("f"), ["security.capability"])

    def test_root_changes_the_directories_of_its_users(self):
        for name, mode in (("closed", 0o2000), ("sticky", 0o1777)):
            os.mkdir(name)
            make(f"{name}/old", BASE + 9, BASE + 9, 0o600)
            os.chown(name, BASE + 7, BASE + 8)
            os.chmod(name, mode)

        def work():
            self.assertEqual(os.listdir("closed"), ["old"])
            write("closed/new", mode=0o2755)
            os.mknod("closed/whiteout", stat.S_IFCHR)
            os.rename("closed/old", "sticky/old")
            os.unlink("sticky/old")
            os.rename("sticky", "closed/sticky")

        self.assertEqual(in_namespace(work), 0)
        self.assertEqual(owner_and_mode("closed/new"), (BASE, BASE + 8, "0o2755"))
        self.assertEqual(sorted(os.listdir("closed")), ["new", "sticky", "whiteout"])

    def test_root_gains_nothing_by_attributes_that_the_kernel_has_cached(self):
        # The kernel checks fchmod and fchown against its cache, so only the masters can refuse them.
        there = self.second_mount()
        calls = (lambda fd: os.fchmod(fd, 0o4777), lambda fd: os.fchown(fd, 1, 1), lambda fd: os.utime(fd, (1, 1)))
        for uid, gid in ((0, 0), (BASE + 7, 0), (USER, BASE)):
            for call in calls:
                make("f", BASE + 7, BASE + 7, 0o644)
                with open("f") as file:
                    os.fstat(file.fileno())
                    os.chown(f"{there}/f", uid, gid)
                    self.assertEqual(in_namespace(lambda call=call, file=file: call(file.fileno())), errno.EPERM)
                self.assertEqual(owner_and_mode(f"{there}/f"), (uid, gid, "0o644"))

    def test_root_lacks_the_rights_of_the_initial_namespace(self):
        make("f", BASE, BASE, 0o6777)

        def work():
            self.fails(errno.EPERM, os.setxattr, "f", "trusted.a", b"")
            self.fails(errno.EPERM, os.mknod, "null", stat.S_IFCHR, os.makedev(1, 3))
            with open("f", "r+b") as file:
                # FS_IOC_SETFLAGS, and FS_IOC32_SETFLAGS, which the kernel does not check.
                for number in (0x40086602, 0x40046602):
                    self.fails(errno.EPERM, fcntl.ioctl, file, number, struct.pack("l", 0x10))
                file.write(b"y")

        self.assertEqual(in_namespace(work), 0)
        self.assertEqual(owner_and_mode("f"), (BASE, BASE, "0o777"))
        write("g")
        chattr = "import fcntl; fcntl.ioctl(open('g'), 0x40046602, b'\\x10\\0\\0\\0')"
        mapped_root = subprocess.run(["unshare", "-r", "python3", "-c", chattr], capture_output=True, check=False)
        self.assertIn(b"PermissionError", mapped_root.stderr)

    def test_root_mounts_overlayfs(self):
        there, merged = self.second_mount("overlay"), self.mount_point()

        def work():
            os.chdir(there)
            for name in ("lower", "upper", "work"):
                os.mkdir(name)
            make("lower/kept", 7, 8, 0o4755)
            make("lower/removed", 7, 8, 0o600)
            checked(libc.mount(b"none", merged.encode(), b"overlay", 0, b"lowerdir=lower,upperdir=upper,workdir=work,userxattr"))
            self.assertEqual(as_user(7, lambda: os.utime(f"{merged}/kept")), 0)
            os.unlink(f"{merged}/removed")
            os.mkdir(f"{merged}/removed")

        self.assertEqual(in_namespace(work), 0)
        self.assertEqual(owner_and_mode("upper/kept"), (BASE + 7, BASE + 8, "0o4755"))
        self.assertTrue(os.path.isdir("upper/removed"))

    def test_a_user_has_exactly_its_capabilities(self):
        commands = {"chown": ["chown", "7:8", "f"], "fowner": ["chmod", "600", "f"], "dac_override": ["truncate", "-s0", "f"]}
        for capability in commands:
            user = ["setpriv", f"--reuid={USER}", f"--regid={USER}", "--clear-groups"]
            user += [f"--inh-caps=+{capability}", f"--ambient-caps=+{capability}"]
            for needed, command in commands.items():
                make("f", OTHER, OTHER, 0o644)
                status = subprocess.call([*user, *command], stderr=subprocess.DEVNULL)
                self.assertEqual(status == 0, capability == needed, (capability, command))


class IdmappedMounts(Mounts):
    def setUp(self):
        super().setUp()
        if tuple(int(part) for part in os.uname().release.split(".")[:2]) < (6, 12):
            self.skipTest("idmapped FUSE mounts need Linux 6.12")

    def idmapped(self, source):
        """A bind mount on which a file of user N belongs to BASE + N."""
        open_tree, move_mount, mount_setattr = 428, 429, 442
        place = self.mount_point()

        def attach(pid):
            with contextlib.ExitStack() as stack:
                namespace = stack.enter_context(open(f"/proc/{pid}/ns/user"))
                tree = checked(libc.syscall(open_tree, -100, source.encode(), 1))  # OPEN_TREE_CLONE
                stack.callback(os.close, tree)
                change = struct.pack("4Q", 0x100000, 0, 0, namespace.fileno())  # MOUNT_ATTR_IDMAP
                checked(libc.syscall(mount_setattr, tree, b"", 0x1000, change, ctypes.c_size_t(len(change))))
                checked(libc.syscall(move_mount, tree, b"", -100, place.encode(), 4))

        self.assertEqual(in_namespace(lambda: None, attach), 0)
        self.addCleanup(run, "umount", place)
        return place

    def test_a_former_owner_cannot_make_an_open_file_setuid(self):
        there = self.idmapped(self.second_mount("idmap"))
        make("taken", 7, 7, 0o755)

        def former_owner():
            with open(f"{there}/taken", "rb") as file:
                os.fstat(file.fileno())
                os.chown("taken", 0, 0)
                os.setresuid(BASE + 7, BASE + 7, BASE + 7)
                os.fchmod(file.fileno(), 0o4755)

        self.assertEqual(as_user(0, former_owner), errno.EPERM)
        self.assertEqual(owner_and_mode("taken"), (0, 0, "0o755"))

    def test_users_work_under_their_mapped_ids(self):
        there = self.idmapped(self.second_mount("idmap"))
        make("private", 8, 8, 0o600)

        def user():
            os.chdir(there)
            os.mkdir("d", 0o700)
            write("d/f", b"one", 0o600)
            os.symlink("f", "d/link")
            os.chmod("d/f", 0o4700)
            os.truncate("d/f", 2)
            os.rename("d/f", "d/g")
            self.assertEqual((read("d/g"), os.stat("d/g").st_uid), (b"on", BASE + 7))
            self.fails(errno.EACCES, read, "private")
            self.fails(errno.EPERM, os.chmod, "private", 0o666)

        self.assertEqual(as_user(BASE + 7, user), 0)
        self.assertEqual([owner_and_mode(name)[:2] for name in ("d", "d/link")], [(7, 7)] * 2)
        self.assertEqual(owner_and_mode("d/g"), (7, 7, "0o700"))
        self.assertEqual(in_namespace(lambda: (write(f"{there}/new"), os.chown(f"{there}/d/g", 9, 9))), 0)
        self.assertEqual([owner_and_mode(name)[:2] for name in ("new", "d/g")], [(0, 0), (9, 9)])

    def test_the_masters_still_check_callers_without_an_idmapped_mount(self):
        there = self.second_mount("idmap")
        self.assertEqual(as_user(USER, lambda: (write(f"{there}/f"), os.chmod(f"{there}/f", 0o600))), 0)
        with open(f"{there}/f") as file:
            self.assertEqual(os.fstat(file.fileno()).st_uid, USER)
            os.chown("f", OTHER, OTHER)
            self.assertEqual(as_user(USER, lambda: os.fchmod(file.fileno(), 0o4777)), errno.EPERM)

    def test_the_option_is_needed(self):
        self.fails(errno.EINVAL, self.idmapped, self.second_mount())


class AccessTimes(Mounts):
    def updated(self, top, flags=0):
        """Whether reading a new file and a new directory below `top` updates their access times."""
        path = tempfile.mkdtemp(dir=".")
        write(f"{path}/f", b"x")
        results = []
        for name, reader in ((f"{path}/f", lambda fd: os.read(fd, 1)), (path, os.listdir)):
            os.utime(name, (1000, 2000))
            fd = os.open(f"{top}/{os.path.relpath(name)}", os.O_RDONLY | flags)
            reader(fd)
            results.append(os.fstat(fd).st_atime != 1000)
            os.close(fd)
        return results

    def test_a_remount_changes_the_flags(self):
        there = self.second_mount("noatime")
        self.assertEqual(self.updated(there), [False, False])
        for options, expected in (("relatime", [True, True]), ("nodiratime", [True, False]), ("relatime,ro", [False, False])):
            run("dfs-mount", "-o", f"remount,{options}", there)
            self.assertEqual(self.updated(there), expected, options)

    def test_each_bind_mount_has_its_own_flags(self):
        there = self.mount_point()
        run("mount", "--bind", ".", there)
        self.addCleanup(run, "umount", there)
        for options, expected in (("noatime", [False, False]), ("relatime,nodiratime", [True, False])):
            run("mount", "-i", "--options-mode=ignore", "-o", f"remount,bind,{options}", there)
            self.assertEqual((self.updated(there), self.updated(".")), (expected, [True, True]), options)

    def test_another_mount_namespace_has_its_own_flags(self):
        def work():
            checked(libc.unshare(CLONE_NEWNS))
            run("mount", "--make-rprivate", "/")
            run("mount", "--bind", "-o", "noatime", self.dir, self.dir)
            self.assertEqual((self.updated(self.dir), self.updated(".")), ([False, False], [True, True]))

        self.assertEqual(as_user(0, work), 0)

    def test_o_noatime_and_the_inherited_inode_flag(self):
        self.assertEqual(self.updated(".", os.O_NOATIME), [False, False])
        set_flags(".", 0x80)  # FS_NOATIME_FL
        self.assertEqual(self.updated("."), [False, False])
        set_flags(".", 0)
        self.assertEqual(self.updated("."), [True, True])


if __name__ == "__main__":
    unittest.main(verbosity=2)
