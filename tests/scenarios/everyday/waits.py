"""Counts the round trips that programs wait for, from the traces of a mount.

A mount that traces every request exports a span for each system call, and one for each wait within it. So the
count does not depend on how fast the machine is.
"""

import http.server
import os
import threading
import time
from collections import Counter, defaultdict
from typing import NamedTuple

from harness.basics import wait_for

# Waits for the leader's response, for the responses to earlier operations, and for a commit of written data.
WAITS = {"master", "earlier_changes", "write_back"}
# The kernel sends these after the program's call has returned.
BACKGROUND = {"release", "releasedir", "forget"}


class Span(NamedTuple):
    began: int
    ended: int
    name: str
    trace: bytes
    is_call: bool


def read_varint(data, at):
    value = 0
    for shift in range(0, 70, 7):
        byte = data[at]
        at += 1
        value |= (byte & 0x7F) << shift
        if byte < 0x80:
            return value, at
    raise ValueError("a varint has more than ten bytes")


def fields(message):
    """The number and the bytes of each field of a protobuf message, except varints."""
    at = 0
    while at < len(message):
        key, at = read_varint(message, at)
        length = {1: 8, 5: 4}.get(key & 7)
        if length is None:
            length, at = read_varint(message, at)
        if key & 7:
            yield key >> 3, message[at : at + length]
            at += length


def decode_spans(request):
    """The spans of an ExportTraceServiceRequest of OTLP."""
    messages = [request]
    # resource_spans, scope_spans, spans
    for wanted in (1, 2, 2):
        messages = [value for message in messages for number, value in fields(message) if number == wanted]

    for span in (dict(fields(message)) for message in messages):
        began, ended = (int.from_bytes(span[number], "little") for number in (7, 8))
        yield Span(began, ended, span[5].decode(), trace=span[1], is_call=4 not in span)


def count_sequential(call, waits):
    """Waits that overlap count once. One that outlasts the call has not delayed it."""
    count = 0
    busy_until = 0
    for wait in sorted(waits):
        if wait.ended <= call.ended:
            count += wait.began >= busy_until
            busy_until = max(busy_until, wait.ended)
    return count


class Collector:
    """Receives the traces of a mount that has `variables` in its environment."""

    def __init__(self):
        # They are decoded later, because the mount drops spans while its collector is busy.
        requests = self.requests = []
        self.spans = []

        class Handler(http.server.BaseHTTPRequestHandler):
            def do_POST(self):
                requests.append(self.rfile.read(int(self.headers["Content-Length"])))
                self.send_response(200)
                self.send_header("Content-Length", "0")
                self.end_headers()

            def log_message(self, *_):
                pass

        self.server = http.server.HTTPServer(("127.0.0.1", 0), Handler)
        self.variables = {"DFS_OTLP_ENDPOINT": f"http://127.0.0.1:{self.server.server_port}", "DFS_TRACE_SAMPLE": 1}
        threading.Thread(target=self.server.serve_forever, args=[0.02], daemon=True).start()

    def close(self):
        self.server.shutdown()
        self.server.server_close()

    def catch_up(self, mount):
        """Waits for the spans of all calls so far. They arrive in the order of their ends."""
        now = time.time_ns()
        os.statvfs(mount)

        def has_marker():
            while self.requests:
                self.spans += decode_spans(self.requests.pop(0))
            return any(span.name == "statfs" and span.began >= now for span in reversed(self.spans))

        wait_for("the mount exports its traces", has_marker)

    def round_trips(self, began, ended):
        """Those of the calls that began in this period of `time.time_ns`, by the name of the call."""
        waits = defaultdict(list)
        for span in self.spans:
            if not span.is_call and span.name in WAITS:
                waits[span.trace].append(span)

        calls = [span for span in self.spans if span.is_call and began <= span.began < ended]
        assert calls, "the mount has traced no call"

        counts = Counter()
        for call in calls:
            if call.name not in BACKGROUND:
                counts[call.name] += count_sequential(call, waits[call.trace])
        return +counts
