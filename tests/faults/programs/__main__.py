"""A worker's process. usage: python -m faults.programs PROGRAM prepare|work|check DIRECTORY RECORD"""

import pickle
import select
import sys
import time
import traceback
from pathlib import Path

from harness import calls

from . import PROGRAMS


def work(program):
    while not select.select([sys.stdin], [], [], program.rest())[0]:
        try:
            program.step()
        except program.errors as error:
            program.record.add("error", str(error))
            time.sleep(1)
    program.close()


def main(name, phase, directory, record):
    program = {program.name: program for program in PROGRAMS}[name](Path(directory), Path(record))
    if phase == "prepare":
        program.directory.mkdir()
        program.prepare()
        calls.sync(program.directory.parent)
        return

    try:
        if phase == "work":
            work(program)
        else:
            for violation in program.check(pickle.load(sys.stdin.buffer)):
                program.record.add("violation", violation)
    except Exception:
        program.record.add("violation", traceback.format_exc())


main(*sys.argv[1:])
