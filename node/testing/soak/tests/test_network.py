"""The check that a partition has had an effect."""

import json
import unittest

from soak.failure import Failure
from soak.network import dropped_packets


def filters(*counts: int) -> str:
    rules = [{"options": {"actions": [{"stats": {"packets": it}}]}} for it in counts]
    return json.dumps([{"kind": "u32"}, {"options": {"fh": "800:"}}, *rules])


class NetworkTest(unittest.TestCase):
    def test_a_partition_without_effect_fails(self) -> None:
        self.assertEqual(dropped_packets(filters(3, 0, 4)), 7)
        with self.assertRaises(Failure):
            dropped_packets(filters(0, 0))
