"""What the samples of descriptors and disk use count."""

import os
import tempfile
import unittest
from pathlib import Path

from soak.process import count_descriptors
from soak.samples import disk_bytes


class SamplesTest(unittest.TestCase):
    def setUp(self) -> None:
        self.raft = Path(self.enterContext(tempfile.TemporaryDirectory())) / "raft"
        self.raft.mkdir()
        self.log = self.raft / "000000000000031b.log"
        self.log.write_bytes(os.urandom(1 << 16))

    def test_only_the_first_descriptor_of_an_existing_segment_is_left_out(self) -> None:
        before, added = count_descriptors(os.getpid()), []
        for step in (lambda: self.enterContext(self.log.open()),) * 2 + (self.log.unlink,):
            step()
            added.append(count_descriptors(os.getpid()) - before)
        self.assertEqual(added, [0, 1, 2])

    def test_the_log_is_measured_apart_from_other_files(self) -> None:
        (self.raft / "00000028.snapshot").write_bytes(os.urandom(1 << 18))
        self.assertEqual([it >> 16 for it in disk_bytes(self.raft)], [1, 4])
