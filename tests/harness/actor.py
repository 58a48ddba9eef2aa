"""A process that calls functions for a test.

The test's own process never touches a mount: a call could block it for ever, and each child that it starts
would flush its open files.
"""

import errno
import os
import pickle
import select
import subprocess
import sys

# Seconds after which something that should happen counts as hung.
PATIENCE = 120
TESTS = os.path.abspath(f"{__file__}/../..")


def python_module(name):
    """The command that runs a module below tests/, without the slow import of site packages."""
    return ["env", f"PYTHONPATH={TESTS}", sys.executable, "-B", "-S", "-P", "-m", name]


class Actor:
    def __init__(self, environment):
        self.process = subprocess.Popen(
            python_module(__name__),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            env=os.environ | environment,
        )

    def __call__(self, function, *arguments):
        self.begin(function, *arguments)
        return self.result()

    def begin(self, function, *arguments):
        pickle.dump((function, arguments), self.process.stdin)
        self.process.stdin.flush()

    def has_returned(self, seconds=0):
        return bool(select.select([self.process.stdout], [], [], seconds)[0])

    def result(self, seconds=PATIENCE):
        assert self.has_returned(seconds), f"the call did not return within {seconds} s"
        result = pickle.load(self.process.stdout)
        if isinstance(result, Exception):
            raise result
        return result

    def error_of(self, function, *arguments):
        """The name of the call's errno, or None if it succeeds."""
        try:
            self(function, *arguments)
        except OSError as error:
            return errno.errorcode[error.errno]
        return None

    def kill(self, seconds=PATIENCE):
        self.process.kill()
        self.process.wait(seconds)


def serve(requests, results):
    while requests.peek(1):
        function, arguments = pickle.load(requests)
        try:
            result = function(*arguments)
        except Exception as error:
            result = error
        pickle.dump(result, results)
        results.flush()


if __name__ == "__main__":
    serve(sys.stdin.buffer, sys.stdout.buffer)
