"""The check that a run has exercised tiering."""

import unittest
from collections import defaultdict

from soak.failure import Failure
from soak.tiering import check


class TieringTest(unittest.TestCase):
    def test_unused_or_failing_storage_fails(self):
        good = defaultdict(lambda: "0", ext_storage_spilled_values="9", ext_storage_reads="7")
        self.assertIn("7 reads", check("node", good))
        for field, value in (("spilled_values", "0"), ("reads", "0"), ("repaired_values", "1")):
            with self.subTest(field), self.assertRaises(Failure):
                check("node", good | {f"ext_storage_{field}": value})
