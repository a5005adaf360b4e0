"""The checks of two sites: their roles after a switchover, and their data."""

import unittest
from unittest.mock import Mock

from soak.audit import have_equal_digests
from soak.failure import Failure
from soak.site import Shard, Site
from soak.switchover import outcome


def site(*shards: tuple[str, str], roles: str = "source source") -> Site:
    """Returns a site with these digests for the data nodes, and roles for the shards."""

    def node(digest: str, role: str) -> Mock:
        info = {"durability_role": "leader", "standby_role": role}
        return Mock(address="node", text=lambda *_: digest, info=lambda _: info)

    pairs = zip(shards, roles.split(), strict=True)
    return Site("site", [Shard(node(a, role), node(b, role), Mock()) for (a, b), role in pairs])


def after(old: str, new: str, status: int) -> str:
    shards = ("a", "a"), ("b", "b")
    return outcome(site(*shards, roles=old), site(*shards, roles=new), status)


class StandbyTest(unittest.TestCase):
    def test_outcomes_are_named(self) -> None:
        self.assertEqual(after("standby standby", "source source", 0), "completed")
        self.assertEqual(after("source source", "standby standby", 1), "cancelled")
        self.assertEqual(after("demoted demoted", "source standby", -9), "unfinished")

    def test_two_writable_sites_fail(self) -> None:
        with self.assertRaisesRegex(Failure, "both sites"):
            after("demoted source", "source standby", -9)

    def test_a_false_report_of_success_fails(self) -> None:
        with self.assertRaisesRegex(Failure, "reported success"):
            after("standby demoted", "source source", 0)

    def test_every_copy_must_be_equal(self) -> None:
        source = site(("a", "a"), ("b", "b"))
        self.assertTrue(have_equal_digests([source, site(("b", "b"), ("a", "a"))]))
        self.assertFalse(have_equal_digests([source, site(("a", "a"), ("c", "c"))]))
        self.assertFalse(have_equal_digests([source, site(("a", "a"), ("b", "c"))]))
        self.assertFalse(have_equal_digests([site(("a", "b"), ("b", "a"))]))
