"""The growth rule, on synthetic runs."""

import tempfile
import unittest
from pathlib import Path
from xml.etree import ElementTree

from soak import chart, samples
from soak.growth import ALLOWANCES, Verdict, judge

HOUR = 3600


def run(end_s=2 * HOUR, **curves):
    flat = dict.fromkeys([*ALLOWANCES, "restarts"], lambda _: 30)
    times = range(5, end_s + 1, 5)
    return {
        metric: {"machine" if "probe" in metric else "node": [(t, curve(t)) for t in times]}
        for metric, curve in (flat | curves).items()
    }


def steep(t):
    return 2 ** (t / 900)


class GrowthTest(unittest.TestCase):
    def expect(self, verdict, **curves):
        self.assertEqual(judge(run(**curves))[0], verdict)

    def test_each_metric_can_fail(self):
        self.expect(Verdict.PASSED)
        for metric in ALLOWANCES:
            with self.subTest(metric):
                self.expect(Verdict.FAILED, **{metric: steep})

    def test_a_sawtooth_passes_but_hides_no_leak(self):
        self.expect(Verdict.PASSED, memory_mib=lambda t: 30 + t % 410 / 4)
        self.expect(Verdict.FAILED, memory_mib=lambda t: 30 + t % 410 / 4 + 10 * t / HOUR)

    def test_growth_is_allowed_only_during_the_warm_up(self):
        self.expect(Verdict.PASSED, memory_mib=lambda t: min(t, 1700))
        self.expect(Verdict.FAILED, memory_mib=lambda t: 30 + max(0, t - 5000) / 60)

    def test_a_spell_of_outside_load_passes(self):
        self.expect(Verdict.PASSED, median_ms=lambda t: 100 if t > 5800 else 1)

    def test_a_slower_machine_puts_only_latency_in_doubt(self):
        self.expect(Verdict.INCONCLUSIVE, probe_ms=steep, median_ms=steep)
        self.expect(Verdict.FAILED, probe_ms=steep, median_ms=steep, memory_mib=steep)
        self.expect(Verdict.INCONCLUSIVE, cpu_probe_ms=lambda t: 2 + (t > 4000), median_ms=steep)
        self.expect(Verdict.FAILED, cpu_probe_ms=lambda _: 2, median_ms=steep)

    def test_descriptors_are_compared_in_the_same_role(self):
        def role(t):
            return t > 5300 or t % 900 < 450

        def descriptors(t):
            return 42 + 8 * role(t)

        self.expect(Verdict.FAILED, descriptors=descriptors)
        self.expect(Verdict.PASSED, role=role, descriptors=descriptors)
        self.expect(Verdict.FAILED, role=role, descriptors=lambda t: descriptors(t) + t // 500)
        self.expect(Verdict.FAILED, role=lambda t: t > 4000, descriptors=steep)

    def test_a_short_run_does_not_pass(self):
        self.expect(Verdict.INCONCLUSIVE, end_s=1200)
        self.assertEqual(judge({})[0], Verdict.INCONCLUSIVE)

    def test_missing_samples_do_not_pass(self):
        series = run()
        del series["memory_mib"]["node"][-300:]
        self.assertEqual(judge(series)[0], Verdict.INCONCLUSIVE)

    def test_restarted_processes_are_evidence_only_for_disk_use(self):
        self.expect(Verdict.PASSED, restarts=lambda t: t > 60)
        self.expect(Verdict.INCONCLUSIVE, restarts=lambda t: t // 600)
        self.expect(Verdict.FAILED, restarts=lambda t: t // 600, disk_mib=steep)

    def test_a_truncated_csv_is_judged_and_drawn(self):
        rows = "".join(f"{t},descriptors,node,{t // 300}\n" for t in range(5, 2 * HOUR, 5))
        with tempfile.TemporaryDirectory() as directory:
            path = Path(directory, "samples.csv")
            path.write_text(f"seconds,metric,subject,value\n{rows}7200,desc")
            series = samples.load(path)
        self.assertEqual(judge(series)[0], Verdict.FAILED)
        self.assertEqual(
            len(ElementTree.fromstring(chart.draw(series)).findall(".//{*}polyline")), 1
        )
