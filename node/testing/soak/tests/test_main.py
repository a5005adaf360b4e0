"""The command line."""

import io
import tempfile
import unittest
from contextlib import redirect_stdout
from pathlib import Path
from unittest.mock import patch

from soak.__main__ import COMMAND_FILE, main


class JudgeTest(unittest.TestCase):
    def test_samples_are_judged_with_the_options_of_their_run(self) -> None:
        directory = Path(self.enterContext(tempfile.TemporaryDirectory()))
        csv = directory / "samples.csv"
        csv.write_text("seconds,metric,subject,value\n5,log_mib,node,150\n")
        (directory / COMMAND_FILE).write_text(".ci/soak --rate 2000 --standby\n")
        arguments = ["soak", "--judge", str(csv)]
        with patch("sys.argv", arguments), redirect_stdout(io.StringIO()) as output:
            main()
        self.assertIn("limit 288: ok", output.getvalue())
        self.assertIn("no samples of lag_s", output.getvalue())
