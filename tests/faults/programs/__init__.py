"""The programs of the fault test. To add one, subclass `Program` and list it here."""

from .git import Git
from .job_queue import JobQueue
from .postgres import Postgres
from .shared_log import SharedLog
from .sqlite import Sqlite

PROGRAMS = [Sqlite, Postgres, Git, JobQueue, SharedLog]
