"""dfs health, top and logs; traces; the slow operation log."""

import collections
import http.server
import json
import re
import signal
import threading
from pathlib import Path

import pytest

from harness.basics import ROOT, run
from harness.calls import write_synced
from harness.loopback import Cluster

Span = collections.namedtuple("Span", "service instance trace id parent name")


def decode(message):
    """The length-delimited fields of a protobuf message, by number."""
    fields = collections.defaultdict(list)
    rest = iter(message)

    def varint(byte):
        return byte if byte < 128 else byte - 128 + 128 * varint(next(rest))

    for byte in rest:
        number, kind = divmod(varint(byte), 8)
        value = {1: 8, 5: 4}.get(kind) or varint(next(rest))
        fields[number].append(bytes(next(rest) for _ in range(value if kind else 0)))
    return fields


class Receiver(http.server.BaseHTTPRequestHandler):
    """An OTLP/HTTP collector. The field numbers are those of opentelemetry/proto/trace/v1/trace.proto."""

    def do_POST(self):
        assert (self.path, self.headers["Content-Type"]) == ("/v1/traces", "application/x-protobuf")
        for batch in map(decode, decode(self.rfile.read(int(self.headers["Content-Length"])))[1]):
            resource = {
                pair[1][0]: decode(pair[2][0])[1][0].decode() for pair in map(decode, decode(batch[1][0])[1])
            }
            for span in (decode(span) for scope in batch[2] for span in decode(scope)[2]):
                process = resource[b"service.name"], resource[b"service.instance.id"]
                self.server.spans.append(
                    Span(*process, span[1][0], span[2][0], b"".join(span[4]), span[5][0].decode())
                )
        self.send_response(200)
        self.end_headers()

    def log_message(self, *_):
        pass


@pytest.fixture
def collected(sandbox):
    """The spans that have arrived so far."""
    with http.server.ThreadingHTTPServer(("127.0.0.1", 4318), Receiver) as server:
        server.spans = []
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server.spans
        server.shutdown()


@pytest.fixture
def cluster(sandbox, collected):
    """Two mounts have each written a file. Only "calm" is traced. All log at their default level."""
    cluster = Cluster(sandbox, 1, 3, {"telemetry.log_format": "json"})
    cluster.environment["DFS_OTLP_ENDPOINT"] = "http://127.0.0.1:4318"
    cluster.variables = {name: {"RUST_LOG": None} for name in [*cluster.address, "busy", "calm"]}
    cluster.variables["busy"] |= {"DFS_TRACE_SAMPLE": 0}
    cluster.variables["calm"] |= {"DFS_TRACE_SAMPLE": 1, "DFS_SLOW_MS": 200}
    cluster.up()

    for name in ("busy", "calm"):
        write_synced(cluster.mount(name) / f"traced-{name}", b"x" * 100_000)
    return cluster


def test_one_trace_follows_an_fsync_to_the_raft_log_and_three_disks(cluster, collected):

    def is_complete():
        traces = {span.trace for span in collected if span.name == "fsync"}
        assert len(traces) <= 1, "a mount that samples nothing has sent a trace"
        spans = [span for span in collected if span.trace in traces]
        roots = [
            (span.service, span.name) for span in spans if span.parent not in {other.id for other in spans}
        ]
        disks = {span.instance for span in spans if span.name == "disk"}
        return (
            roots == [("dfs-mount", "fsync")]
            and len(disks) == 3
            and any((span.service, span.name) == ("dfs-master", "raft") for span in spans)
        )

    cluster.wait_for("the trace is complete", is_complete)


def test_every_process_serves_metrics_on_loopback_without_file_names(cluster):
    for name in cluster.processes:
        assert [cluster.get(name, path)[0] for path in ("healthz", "readyz", "metrics", "other")] == [
            200,
            200,
            200,
            404,
        ], name
        assert "traced" not in cluster.get(name)[1]
    assert all(line.split()[3].startswith("127.0.0.1:") for line in run("ss", "-Hltn").stdout.splitlines())
    assert (
        cluster.metric("calm", "dfs_mount_written_bytes_total")
        == 100_000
        <= cluster.metric("chunkd-1", "dfs_chunkd_written_bytes_total")
    )
    assert cluster.metric("calm", 'dfs_mount_request_duration_seconds_count{op="fsync"}') == 1


def test_the_reference_lists_every_metric_that_is_served(cluster):
    page = (ROOT / "docs/reference/metrics.md").read_text()
    for process in cluster.processes:
        served = re.findall(r"(?m)^# TYPE (\S+) (\S+)", cluster.get(process)[1])
        assert served, process
        for name, kind in served:
            spellings = name, re.sub("^dfs_(master|chunkd|mount)_", "dfs_PROGRAM_", name)
            assert any(f"| `{spelling}` | {kind} |" in page for spelling in spellings), name


@pytest.mark.needs("tmux")
def test_top_names_the_busy_client_and_its_directory(cluster):
    Path(cluster.place("busy"), "hot\x1b[2J").mkdir()
    cluster.spawn(
        "work",
        ["sh", "-c", f"cd {cluster.place('busy')}/hot*; while sleep 0.02; do printf %9999s >>file; mv file moved; mv moved file; done"],
    )

    def tmux(*arguments, check=True):
        return run(
            "tmux",
            "-f",
            "/dev/null",
            "-S",
            f"{cluster.home}/tmux",
            *arguments,
            env=cluster.environment,
            check=check,
        ).stdout

    def shows(pattern):
        cluster.wait_for(
            f"the screen shows {pattern}", lambda: re.search(pattern, tmux("capture-pane", "-p"))
        )

    def report_with_work():
        """The worker or its mount can stall for a whole interval."""
        report = cluster.json("top")
        has_renamed = any(row["cause"] == "operation" for row in report["waits"])
        return has_renamed and report["total"]["written_bytes_per_second"] and report

    tmux(
        "new-session",
        "-d",
        "-x",
        "80",
        "-y",
        "24",
        "sh",
        "-c",
        '"$0" top --interval 1; echo status $?; sleep 60',
        f"{cluster.programs}/dfs",
    )
    try:
        shows(r"CLIENT\n.* busy \((.*\n)+.*DIRECTORY\n.*/hot\\u\{1b\}(.*\n)+.*127.0.0.1:7203")
        report = cluster.wait_for("a report has a write and a rename", report_with_work)
        first = report["clients"][0]
        assert first["client"] == "busy", report
        assert first["written_bytes_per_second"] > 0, report
        assert report["users"][0]["uid"] == 0, report
        assert {"busy"} == {row["client"] for row in report["waits"] if row["cause"] == "operation"}, report
        tmux("send-keys", "w")
        shows(r"q quit\n\n.*CAUSE.*\n(.*\n)*.*operation: this kind of change always waits")
        tmux("send-keys", "n")
        shows(r"q quit\n\n.*CHUNK DAEMON")
        tmux("send-keys", "q")
        shows(r"\Astatus 0\n*\Z")
    finally:
        tmux("kill-server", check=False)
        cluster.kill("work")


def test_logs_merges_all_servers_and_changes_their_level(cluster):
    lines = [json.loads(line) for line in cluster.dfs("logs", "--json").stdout.splitlines()]
    assert {line["address"] for line in lines} == set(cluster.address.values())
    assert lines == sorted(lines, key=lambda line: line["time"])

    wrong = cluster.home / "wrong.key"
    wrong.write_text("0" * 64)
    for name in ("master-1", "chunkd-1"):
        cluster.refused(1, "signature", "logs", "--node", cluster.address[name], "--cluster-key-file", wrong)
    cluster.refused(2, "expected error", "logs", "--set-level", "loud")

    cluster.dfs("logs", "--set-level", "info,h2=debug", "--node", "1")
    cluster.dfs("stat", "/")
    cluster.wait_for("the master logs more", lambda: '"DEBUG"' in cluster.log("master-1"))
    assert {server["filter"] for server in cluster.json("logs", "--set-level", "default")} == {"info"}
    assert all(
        {"timestamp", "level", "message"} <= json.loads(line).keys()
        for line in cluster.log("master-1").splitlines()
    )


def test_a_slow_operation_is_logged_with_its_wait(cluster):
    cluster.freeze("master-1")
    threading.Timer(1.5, cluster.processes["master-1"].send_signal, [signal.SIGCONT]).start()
    Path(cluster.place("calm"), "traced-busy").read_bytes()
    cluster.wait_for(
        "the slow call is logged", lambda: re.search('slow operation.*waited=".*master ', cluster.log("calm"))
    )


def test_health_and_the_followed_log_show_failures(cluster):

    def becomes(status, text):
        def holds():
            result = cluster.dfs("health", "--timeout", "2", check=False)
            assert result.stdout.count("\n") == 1, result
            assert not result.stderr, result
            return result.returncode == status and text in result.stdout

        cluster.wait_for(text, holds)

    becomes(0, "healthy")
    cluster.spawn("follow", [f"{cluster.programs}/dfs", "logs", "--follow"])
    cluster.wait_for("the log is followed", lambda: cluster.log("follow"))

    cluster.kill("chunkd-1")
    becomes(1, "chunk daemons down: 1")
    cluster.kill("chunkd-2")
    cluster.kill("chunkd-3")
    becomes(3, "unavailable chunks")
    cluster.start(*cluster.chunkds)
    becomes(0, "healthy")
    cluster.wait_for(
        "both starts of each daemon are shown once",
        lambda: cluster.log("follow").count("chunk daemon started") == 6,
    )

    cluster.kill("master-1")
    becomes(3, "cannot reach")
    cluster.wait_for(
        "no process is ready",
        lambda: cluster.get("calm", "readyz")[0] == cluster.get("chunkd-1", "readyz")[0] == 503,
    )
