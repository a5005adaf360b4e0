"""The fixed limits, and the pace that meets the rate."""

import unittest
from unittest.mock import patch

from soak.growth import Verdict
from soak.limits import CEILINGS, judge
from soak.pace import Pace
from soak.samples import Samples

LIMITS = CEILINGS | {"log_mib": 288}
GOOD: Samples = {
    "operations": {"clients": [(5, 100), (10, 20_000)]},
    **{metric: {"node": [(5, 1), (10, 2)]} for metric in LIMITS},
}


class LimitsTest(unittest.TestCase):
    def test_one_sample_above_a_ceiling_fails(self) -> None:
        self.assertEqual(judge(GOOD, 2000, True)[0], Verdict.PASSED)
        for metric, ceiling in LIMITS.items():
            with self.subTest(metric):
                samples = GOOD | {metric: {"a": [(5, 1)], "b": [(5, ceiling + 1), (10, 1)]}}
                self.assertEqual(judge(samples, 2000, True)[0], Verdict.FAILED)

    def test_a_missed_rate_does_not_pass(self) -> None:
        self.assertEqual(judge(GOOD, 2001, True)[0], Verdict.INCONCLUSIVE)
        self.assertEqual(judge({}, 1, False)[0], Verdict.INCONCLUSIVE)

    def test_only_a_standby_needs_samples_of_the_lag(self) -> None:
        samples = {metric: it for metric, it in GOOD.items() if metric != "lag_s"}
        self.assertEqual(judge(samples, 2000, False)[0], Verdict.PASSED)
        self.assertEqual(judge(samples, 2000, True)[0], Verdict.INCONCLUSIVE)


class PaceTest(unittest.TestCase):
    def test_clients_make_up_for_a_stall(self) -> None:
        with patch("time.monotonic", return_value=0) as clock:
            pace = Pace(100)
            self.assertAlmostEqual(pace.record(21, 0.5, 0.1), 0.3)
            clock.return_value = 10
            self.assertEqual(pace.record(1000, 0.5, 0.1), 0)
            self.assertGreater(pace.record(50, 0.5, 0.1), 0)
