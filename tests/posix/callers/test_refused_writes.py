"""The bytes of a write that failed are in neither the page cache nor a mapping."""

import errno
import mmap
import os
import time

from mounts import TIMEOUT, MountTest, Worker, run, stopped

OLD = b"o" * 20000


class RefusedWrites(MountTest):
    def open_cached(self, path):
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT)
        self.addCleanup(os.close, descriptor)
        os.write(descriptor, OLD)
        os.fsync(descriptor)
        mapping = self.enterContext(mmap.mmap(descriptor, 0, prot=mmap.PROT_READ))
        self.assertEqual(mapping[:], OLD)
        return descriptor, mapping

    def assert_unchanged(self, descriptor, mapping):
        self.assertEqual(mapping[:].count(b"o"), len(OLD))
        self.assertEqual(os.pread(descriptor, len(OLD), 0).count(b"o"), len(OLD))

    def fill_write_memory(self, descriptor):
        """Starts a writer that takes all buffers while the chunk daemon is stopped."""
        filler = Worker(os.write, descriptor, b"x" * (64 << 20))
        self.addCleanup(filler.process.join, TIMEOUT)
        time.sleep(1)

    def test_beyond_a_quota(self):
        run("dfs", "-q", "quota", "set", f"/{self.top.name}", "--bytes", "100000")
        for offset in (0, 5000, 8192):
            descriptor, mapping = self.open_cached(self.top / str(offset))
            with self.assertRaises(OSError) as caught:
                os.pwrite(descriptor, b"N" * 120000, offset)
            self.assertEqual(caught.exception.errno, errno.EDQUOT)
            self.assert_unchanged(descriptor, mapping)

    def test_after_a_timeout(self):
        _, top = self.mount(options="timeout=3,write_memory=16MiB")
        descriptor, mapping = self.open_cached(top / "file")
        other, _ = self.open_cached(top / "other")
        with stopped("chunkd-1"):
            self.fill_write_memory(other)
            with self.assertRaises(OSError):
                os.pwrite(descriptor, b"N" * (1 << 20), 0)
        self.assert_unchanged(descriptor, mapping)

    def test_of_a_killed_program(self):
        _, top = self.mount(options="hard,write_memory=16MiB")
        descriptor, mapping = self.open_cached(top / "file")
        other, _ = self.open_cached(top / "other")
        with stopped("chunkd-1"):
            self.fill_write_memory(other)
            writer = Worker(os.pwrite, descriptor, b"N" * (1 << 20), 0).process
            writer.join(0.5)
            self.assertTrue(writer.is_alive(), "the write did not wait")
            writer.kill()
            writer.join(TIMEOUT)
        self.assert_unchanged(descriptor, mapping)
