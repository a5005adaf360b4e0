"""The reply checker and the client, against scripted replies."""

import unittest
from unittest.mock import Mock

from soak.client import Client, Profile, Traffic
from soak.failure import Failure
from soak.model import Expiring, Step, Unordered, matches, read_group
from soak.resp import Error

GROUP = "client.0"
STEPS = [
    Step(GROUP, [(("INCRBY", "counter", 5), 5)], {"counter": 5}),
    Step(GROUP, [(("EVAL", "..."), [7, 1])], {"counter": 7, "list": [b"a"]}),
    Step(GROUP, [(("SET", "string", "x"), "OK")], {"string": b"x"}),
]
KILLED = object()


def contents(state):
    return [[] if isinstance(it, Unordered) else it for _, it in read_group(GROUP, state)]


def execute(*events):
    """Sends `STEPS` to a proxy that produces these events, and returns the client's model."""
    proxy, remaining = Mock(stops=0), iter(events)

    def read():
        event = next(remaining)
        if event is KILLED:
            proxy.stops += 1
            raise ConnectionError
        if isinstance(event, Exception):
            raise event
        return event

    proxy.connect.return_value.read = read
    client = Client("client", 1, Profile([proxy], share=1), Traffic())
    client.execute(proxy, STEPS)
    return client.groups[GROUP]


class ClientTest(unittest.TestCase):
    def test_correct_replies_advance_the_model(self):
        self.assertEqual(execute(5, [7, 1], "OK"), {"counter": 7, "list": [b"a"], "string": b"x"})

    def test_anything_else_fails_while_the_proxy_runs(self):
        wrong = (
            [9, 2],
            [7],
            [b"7", 1],
            None,
            Error("UNCERTAIN"),
            ConnectionError(),
            TimeoutError(),
        )
        for event in wrong:
            with self.subTest(event), self.assertRaises(Failure):
                execute(5, event, "OK")

    def test_any_prefix_may_survive_a_killed_proxy(self):
        state = {}
        for step in STEPS:
            state |= step.changes
            self.assertEqual(execute(5, KILLED, *contents(state)), state)

    def test_no_other_state_may(self):
        for name, state in {
            "lost acknowledged write": {},
            "partial script": {"counter": 7},
            "repeated script": {"counter": 9, "list": [b"a", b"a"]},
            "skipped step": {"counter": 5, "string": b"x"},
        }.items():
            with self.subTest(name), self.assertRaisesRegex(Failure, "no possible state"):
                execute(5, KILLED, *contents(state))


class PatternTest(unittest.TestCase):
    def test_only_the_order_of_rows_is_free(self):
        fields = Unordered(2, [(b"a", b"1"), (b"b", b"2")])
        self.assertTrue(matches(fields, b"b 2 a 1".split(), (0, 0)))
        for reply in (b"a 2 b 1", b"a 1", b"a 1 b 2 a 1", b"a 1 b 2 c"):
            self.assertFalse(matches(fields, reply.split(), (0, 0)), reply)
        self.assertFalse(matches(Unordered(1, []), None, (0, 0)))

    def test_a_key_expires_neither_early_nor_late(self):
        pattern = Expiring(b"new", deadline_ms=100_000)
        cases = {(90, 98): [b"new"], (98, 102): [b"new", None], (102, 103): [None]}
        for period, allowed in cases.items():
            accepted = [it for it in (b"old", b"new", None) if matches(pattern, it, period)]
            self.assertEqual(accepted, allowed)
