"""Renames on two mounts: each job has one winner, and no call sees ESTALE or an old name."""

import os

from mounts import AS_USER, FORK, OWN_PID_NAMESPACE, TIMEOUT, WITHOUT_PTRACE, Mount, MountTest, Worker, provide_fuse_device, run

JOBS = int(os.environ["DFS_JOBS"])


def make_file(source, _target):
    source.touch()


def make_directory(source, _target):
    source.mkdir()


def make_linked_file(source, _target):
    source.touch()
    os.link(source, f"{source}.link")


def make_both(source, target):
    source.touch()
    target.touch()


def move_back(source, target):
    target.touch()
    target.rename(source)


class Renames:
    wrapper = ()

    @classmethod
    def setUpClass(cls):
        cls.mounts = []
        for _ in range(2):
            cls.mounts.append(Mount(cls.wrapper))
            cls.addClassCleanup(cls.mounts[-1].close)

    def setUp(self):
        super().setUp()
        self.a, self.b = (mount.path / self.top.name for mount in self.mounts)
        Worker(lambda: [(self.a / stage).mkdir() for stage in ("new", "ready", "taken")]).result()

    def race(self, make, source="new/{}", target="taken/{}"):
        """Two workers on each mount try to rename each job at the same moment."""
        together = FORK.Barrier(4, timeout=TIMEOUT)

        def claim(top, makes):
            outcomes = []
            for job in range(JOBS):
                old, new = (top / name.format(job) for name in (source, target))
                if makes:
                    make(old, new)
                together.wait()
                new.exists()
                old.stat()
                together.wait()
                try:
                    old.rename(new)
                    outcomes.append("won")
                except OSError as error:
                    outcomes.append("lost" if isinstance(error, FileNotFoundError) else error.strerror)
                together.wait()
            return outcomes

        workers = [Worker(claim, top, number == 0) for number, top in enumerate([self.a, self.b] * 2)]
        jobs = zip(*(worker.result() for worker in workers), strict=True)
        self.assertEqual([job for job in jobs if sorted(job) != ["lost", "lost", "lost", "won"]], [])

    def test_race_for_a_file(self):
        self.race(make_file)

    def test_race_within_one_directory(self):
        self.race(make_file, target="new/{}.taken")

    def test_race_for_a_directory(self):
        self.race(make_directory)

    def test_race_for_a_directory_within_its_parent(self):
        self.race(make_directory, target="new/{}.taken")

    def test_race_for_a_file_with_two_links(self):
        self.race(make_linked_file)

    def test_race_to_replace_a_file(self):
        self.race(make_both)

    def test_race_for_a_token_that_returns(self):
        self.race(move_back, "new/free", "new/held")

    def test_a_moving_file_is_found_or_absent(self):
        names = ["new/file", "new/moved", "taken/file"]
        done = FORK.Event()

        def poll():
            while not done.wait(0.001):
                for name in names:
                    # It raises ESTALE, but not ENOENT.
                    (self.b / name).exists()

        def move():
            (self.a / names[0]).touch()
            for turn in range(JOBS):
                old, new = (names[(turn + step) % len(names)] for step in range(2))
                (self.a / old).rename(self.a / new)
                (self.b / new).stat()

        pollers = [Worker(poll) for _ in range(2)]
        try:
            Worker(move).result()
        finally:
            done.set()
            for poller in pollers:
                poller.result()

    def test_a_rename_between_two_links_does_nothing(self):
        def work():
            (self.b / "one").touch()
            os.link(self.a / "one", self.a / "two")
            (self.b / "one").rename(self.b / "two")
            return (self.b / "one").stat().st_nlink

        self.assertEqual(Worker(work).result(), 2)

    def test_mounts_rotate_files_in_turns(self):
        def work():
            for number in range(3):
                (self.a / f"log.{number}").touch()
            for turn, top in enumerate([self.b, self.a] * 4):
                (top / "log.1").rename(top / "log.2")
                (top / "log.0").rename(top / "log.1")
                (top / "log.0").write_text(str(turn))
            return [(self.b / f"log.{number}").read_text() for number in range(3)]

        self.assertEqual(Worker(work).result(), ["7", "6", "5"])

    def test_a_directory_in_use_moves_on_after_a_move_elsewhere(self):
        def work(job, stage):
            (self.b / "new" / job).mkdir()
            os.chdir(self.b / "new" / job)
            (self.a / "new" / job).rename(self.a / "ready" / job)
            (self.b / "ready" / job).rename(self.b / stage / job)
            return os.getcwd()

        for job, stage in enumerate(["taken", "new"] * 3):
            self.assertEqual(Worker(work, str(job), stage).result(), str(self.b / stage / str(job)))

    def test_no_old_name_resolves_in_a_busy_directory(self):
        def change(busy, done):
            while not done.is_set():
                (busy / str(os.getpid())).mkdir()
                (busy / str(os.getpid())).rmdir()

        def count_old_names(busy):
            names = [f"{busy}/job{number}" for number in range(10)]
            # An open file stays valid, so only its name can fail.
            for name in names:
                os.open(self.b / name, os.O_CREAT)
            count = 0
            for name in names:
                (self.a / name).unlink()
                count += (self.b / name).exists()
            return count

        for busy in ("new", "ready", "taken"):
            done = FORK.Event()
            changers = [Worker(change, self.b / busy, done) for _ in range(4)]
            try:
                self.assertEqual(Worker(count_old_names, busy).result(), 0)
            finally:
                done.set()
                for changer in changers:
                    changer.result()


class AsRoot(Renames, MountTest):
    def test_a_mount_below_a_moved_directory_stays(self):
        (self.b / "new/job/point").mkdir(parents=True)
        run("mount", "-t", "tmpfs", "none", self.b / "new/job/point")
        (self.a / "new/job").rename(self.a / "ready/job")
        (self.b / "ready/job").rename(self.b / "taken/job")
        run("umount", self.b / "taken/job/point")


class WithoutPtrace(Renames, MountTest):
    wrapper = WITHOUT_PTRACE


class InOwnPidNamespace(Renames, MountTest):
    wrapper = OWN_PID_NAMESPACE


class AsUser(Renames, MountTest):
    wrapper = AS_USER

    @classmethod
    def setUpClass(cls):
        provide_fuse_device()
        super().setUpClass()
