"""The check that a run has exercised tiering."""

import unittest
from collections import defaultdict

from soak.failure import Failure
from soak.tiering import check


class TieringTest(unittest.TestCase):
    def test_unused_or_failing_storage_fails(self):
        good = defaultdict(lambda: "0", ext_storage_spilled_values="9", ext_storage_reads="7")
        good["ext_storage_cold_bytes"] = "30000000"
        self.assertIn("7 reads", check("node", good))
        bad = {"spilled_values": "0", "reads": "0", "cold_bytes": "900000", "repaired_values": "1"}
        for field, value in bad.items():
            with self.subTest(field), self.assertRaises(Failure):
                check("node", good | {f"ext_storage_{field}": value})
