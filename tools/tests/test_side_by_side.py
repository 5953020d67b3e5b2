"""The report of `large-data` and `watch-cost`."""

import argparse
import contextlib
import io
import unittest

from measuring.side_by_side import Report


class Table(unittest.TestCase):
    def printed(self, results):
        report = Report(argparse.Namespace(out="out", runs=7, builds={"old": "", "new": ""}))
        report.results = results
        with contextlib.redirect_stdout(io.StringIO()) as out:
            report.print("cost", ())
        return " ".join(out.getvalue().split())

    def test_it_shows_the_runs_that_were_made_and_their_range(self):
        runs = {"old": [{"us": 30}, {"us": 10}, {"us": 20}], "new": [{"us": 5}]}
        text = self.printed({"low": runs, "late": {"old": [{"us": 1}]}})
        self.assertIn("medians of 1 to 3,", text)
        self.assertIn("low us 20 (10 to 30) 5 0.167, noise unknown late us 1 - -", text)

    def test_an_early_interruption_leaves_it_empty(self):
        self.assertIn("medians of 0,", self.printed({}))
