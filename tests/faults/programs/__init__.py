"""The programs of the fault test. To add one, subclass `Program` and list it here."""

from .closed_files import ClosedFiles
from .git import Git
from .job_queue import JobQueue
from .lock_file import LockFile
from .postgres import Postgres
from .shared_log import SharedLog
from .sqlite import Sqlite, SqliteWal

PROGRAMS = [Sqlite, SqliteWal, Postgres, Git, JobQueue, SharedLog, LockFile, ClosedFiles]
