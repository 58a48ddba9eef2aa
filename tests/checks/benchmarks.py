"""The decisions of bench/: its tables, its options and the order of its turns."""

import contextlib
import io
import os
import unittest
from unittest import mock

from bench import rounds, table
from bench.options import matches, parse
from bench.suites import everyday
from bench.suites.micro import SMALL_FILE_ROWS
from bench.table import BUILDS, PROFILE_COLUMNS, Figure


def results_of(texts):
    """Each round is a text of rows `name value unit`, with commas between them."""

    def figures(text):
        rows = (row.split() for row in text.split(",") if row)
        return {name: Figure(None if value == "FAILED" else float(value), unit) for name, value, unit in rows}

    return {system: [figures(text) for text in own] for system, own in texts.items()}


def cells(text):
    lines = text.splitlines()
    return [line.strip("| ").split(" | ") for line in [lines[0], *lines[2:]]]


def rows_of(texts, *more, **options):
    return cells(table.by_system(results_of(texts), *more, **options))


def succeeds(texts):
    return table.is_success(results_of(texts))


class Tables(unittest.TestCase):
    def test_medians_and_ratios_in_both_directions(self):
        texts = {"dfs": ["w 100 ops/s,t 2 s", "w 300 ops/s,t 9 s", "w 200 ops/s,t 4 s"]}
        texts |= {"a": ["w 50 ops/s,t 8 s"] * 3, "b": ["w 400 ops/s,t 80 s"] * 3, "ceiling": ["w 1000 ops/s,t 1 s"] * 3}
        headings, rate, time = rows_of(texts)
        self.assertEqual(headings, ["work", "unit", "dfs", "a", "b", "ceiling", "dfs / best peer", "dfs / ceiling"])
        self.assertEqual(rate, ["w", "ops/s", "200", "50", "400", "1000", "0.50", "0.20"])
        self.assertEqual(time, ["t", "s", "4", "8", "80", "1", "2.00", "0.25"])
        self.assertTrue(succeeds(texts))

    def test_the_slowest_call_of_all_rounds_is_shown(self):
        texts = {"dfs": ["c 1 max-ms", "c 40 max-ms", "c 2 max-ms"], "a": ["c 10 max-ms"] * 3}
        self.assertEqual(rows_of(texts)[1], ["c", "max-ms", "40", "10", "0.25"])

    def test_one_wrong_result_fails_unless_another_file_system_gave_it(self):
        for other, is_success in (("moosefs", True), ("theirs", False), ("dfs-tls", False)):
            texts = {"dfs": ["w 0 wrong"] * 3, other: ["w 0 wrong", "w 1 wrong", "w 0 wrong"]}
            self.assertEqual((rows_of(texts)[1], succeeds(texts)), (["w", "wrong", "0", "1", "-"], is_success))

    def test_a_failure_in_one_round_is_seen_and_is_never_the_best(self):
        texts = {"dfs": ["t 4 s"] * 2, "a": ["t FAILED -", "t 1 s"], "b": ["t 2 s"] * 2}
        self.assertEqual(rows_of(texts)[1], ["t", "s", "4", "FAILED", "2", "0.50"])
        self.assertFalse(succeeds(texts))

    def test_a_system_may_lack_a_row_only_in_all_rounds_and_without_a_failure(self):
        for other, cell in ((["w 1 s"] * 2, "-"), (["w 1 s", "w 1 s,v 1 s"], "FAILED"), (["w 1 s", "x FAILED -"], "FAILED")):
            texts = {"dfs": ["w 1 s,v 1 s"] * 2, "a": other}
            self.assertEqual((rows_of(texts)[2][3], succeeds(texts)), (cell, cell == "-"))

    def test_nothing_measured_is_a_failure(self):
        self.assertFalse(succeeds({"dfs": [""]}))

    def test_zero_gives_no_ratio(self):
        self.assertEqual(rows_of({"dfs": ["t 0 s"], "a": ["t 2 s"]})[1][-1], "-")

    def test_each_profile_is_compared_with_the_peers(self):
        texts = {"dfs-production": ["w 2 iops"], "dfs-same-machine": ["w 8 iops"], "a": ["w 1 iops"]}
        self.assertEqual(rows_of(texts)[1][5:], ["2.00", "8.00"])
        self.assertEqual(rows_of({name: texts[name] for name in PROFILE_COLUMNS})[1][4:], ["0.25"])
        self.assertEqual(list(table.of_profile(results_of(texts), "production")), ["dfs-production", "a"])

    def test_a_mean_needs_all_its_rows(self):
        means = {"mean": ["t", "u"]}
        for own, last in (("t 1 s,u 4 s", ["mean", "s", "2", "8", "4.00"]), ("t 1 s,u FAILED -", ["mean", "s", "-", "8", "-"])):
            self.assertEqual(rows_of({"dfs": [own], "a": ["t 8 s,u 8 s"]}, means)[-1], last)
        self.assertEqual(rows_of({"dfs": ["t 1 s"], "a": ["t 8 s"]}, means)[-1][0], "t")

    def test_rows_with_different_units_have_only_a_mean_ratio(self):
        self.assertEqual(len(set(SMALL_FILE_ROWS)), 24)
        rows = rows_of({"dfs": ["w 8 ops/s,t 1 s"], "a": ["w 1 ops/s,t 2 s"]}, {"mean": ["w", "t"]})
        self.assertEqual(rows[-1], ["mean", "ratio", "-", "-", "4.00"])

    def test_the_slowest_row_is_named(self):
        for own, cell in (("t 1 s,u 16 s", "0.50 (u)"), ("t 1 s,u FAILED -", "-")):
            self.assertEqual(rows_of({"dfs": [own], "a": ["t 8 s,u 8 s"]}, with_slowest=True)[-1][-1], cell)

    def test_users_are_compared_with_root(self):
        figures = results_of({"dfs": ["root.a.b 2 s,home.a.b 3 s,team.a.b FAILED -,home.c 1 s"]})["dfs"]
        _, complete, partial = cells(table.by_user(figures, ["root", "home", "team"]))
        self.assertEqual(complete, ["a.b", "2", "3", "FAILED", "1.50", "-"])
        self.assertEqual(partial, ["c", "-", "1", "-", "-", "-"])

    def test_two_builds_are_compared_round_by_round(self):
        def last_cell(*figures):
            return rows_of({build: [f"w {each} iops" for each in own] for build, own in zip(BUILDS, figures, strict=True)})[1][-1]

        self.assertEqual(last_cell([2, 20, 4, 8, 6], [1, 10, 2, 4, 3]), "2.00 ± 0.00")
        self.assertEqual(last_cell([1, 4, 1, 4, 2], [2] * 5), "1.00 ± 0.31")
        self.assertEqual(last_cell([1, 4, 1, 4, "FAILED"], [2] * 5), "-")
        self.assertEqual(last_cell([1] * 4, [2] * 4), "0.50")

    def test_only_what_is_between_one_pair_of_markers_changes(self):
        begin, end = table.markers("production")
        other = "\n".join(table.markers("production,same-machine"))
        self.assertEqual(table.place(f"{other}\n{begin}\nold\n{end}\nz", "new\n", "production"), f"{other}\n{begin}\nnew\n{end}\nz")
        for document in (other, begin, end + begin, (begin + end) * 2):
            self.assertFalse(table.has_markers(document, "production"))


def options_of(line):
    variables = dict(word.split("=") for word in line.split() if word[0].isupper() and "=" in word)
    with mock.patch.dict(os.environ, variables, clear=True):
        return parse([word for word in line.split() if word.partition("=")[0] not in variables])[0]


class CommandLine(unittest.TestCase):
    def test_what_each_line_measures(self):
        for line, expected in {
            "": "everyday installed dfs",
            "--peers OUT": "everyday installed dfs moosefs glusterfs cephfs",
            "--profile production,same-machine --peers=moosefs": "micro production,same-machine dfs-production dfs-same-machine moosefs",
            "BENCH_GROUPS=names --tls --interleave --peers=dfs-auth --quick --rounds 25": "micro same-machine dfs-tls dfs-auth",
            "BENCH_REMOTE=1 DFS_MASTER_SETTINGS=x --peers=dfs-unobserved": "micro same-machine dfs dfs-unobserved",
            "CEILING=/bin/sh --peers": "micro same-machine dfs moosefs glusterfs cephfs ceiling",
            "--profile production --two-mounts": "two-mounts production dfs",
            "--round-trips --rounds 3": "round-trips production dfs",
            "BENCH_TREE=/bin/sh --peers=moosefs": "micro installed dfs moosefs",
            "--shared": "shared same-machine dfs",
        }.items():
            options = options_of(line)
            self.assertEqual(" ".join([options.benchmark, options.profile, *rounds.systems(options)]), expected)

    def test_wrong_lines_are_refused(self):
        lines = ["--peers=nfs", "--peers=moosefs,moosefs", "--rounds 0", "--history --peers", "--programs --profile 1ms", "--replicas 1"]
        lines += ["--against /nowhere", "--peers=ceiling", "BENCH_GROUPS=all", "BENCH_PASSES=x", "DFS_MASTER_SETTINGS=x", "--tls --profile 1ms"]
        for line in lines:
            with self.subTest(line), self.assertRaises(SystemExit) as ended, contextlib.redirect_stderr(io.StringIO()):
                options_of(line)
            self.assertEqual(ended.exception.code, 2)

    def test_a_pattern_matches_whole_parts_of_a_name(self):
        found = [matches("team.git_clone.small", pattern) for pattern in ("team", "git_*", "team.*.small", "git", "root")]
        self.assertEqual(found, [True, True, True, False, False])

    def test_a_chosen_row_brings_the_steps_that_it_needs(self):
        def steps(patterns, condition):
            return [step.name for step in everyday.chosen(options_of(f"--rows {patterns}"), condition)]

        self.assertEqual(steps("team.git_add", "team"), ["untar", "cp_a", "git_add"])
        self.assertEqual(steps("team.git_add", "home"), [])
        self.assertEqual(steps("other.diff_r", "home"), ["untar", "write_files", "save_by_rename"])

    def test_the_order_of_turns(self):
        def groups(*, interleave=False, needs_new_cluster=False):
            made = rounds.schedule(["a", "b"], 2, interleave=interleave, needs_new_cluster=needs_new_cluster)
            return ["".join(f"{name}{number}" for name, number in group) for group in made]

        self.assertEqual(groups(), ["a0a1", "b0b1"])
        self.assertEqual(groups(needs_new_cluster=True), ["a0", "b0", "b1", "a1"])
        self.assertEqual(groups(interleave=True, needs_new_cluster=True), ["a0b0b1a1"])


if __name__ == "__main__":
    unittest.main()
