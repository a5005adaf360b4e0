"""Tests the check of writes that follow abandoned ones."""

import unittest

from soak.failure import Failure
from soak.impatient import Bounds
from soak.resp import Error


class BoundsTest(unittest.TestCase):
    def test_an_abandoned_write_takes_effect_at_most_once(self) -> None:
        for value in (6, 7):
            Bounds(seen=5, sent=7).acknowledge(value)
        for reply in (5, 8, Error("LOADING")):
            with self.assertRaises(Failure):
                Bounds(seen=5, sent=7).acknowledge(reply)
