#!/usr/bin/env python3
"""The disk model of `.ci/bench cloud`. Times are lower bounds, which hold on a loaded machine."""

import os
import struct
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

SOURCE = Path(__file__).resolve().parents[1] / "src/cloud/disk.c"
NANOS = {"SYNC": 50_000_000, "BYTE": 100, "BURST": 0, "BURST_BYTE": 1, "STALL_PERIOD": 1_000_000}
BYTES, PAGE_BYTES = 1_000_000, 4096
WRITER = f"""
import os, time
file = os.memfd_create("log")
os.write(file, bytes({BYTES}))
started = time.monotonic_ns()
os.fdatasync(file)
print(time.monotonic_ns() - started)
"""


class DiskModelTest(unittest.TestCase):
    def test_a_sync_is_counted_delayed_and_stalled(self):
        directory = Path(self.enterContext(tempfile.TemporaryDirectory()))
        library, state = directory / "disk.so", directory / "state"
        macros = [f"-D{name}_NS={nanos}" for name, nanos in NANOS.items()]
        flags = ["-Wall", "-Werror", "-shared", "-fPIC", "-pthread"]
        subprocess.run(["cc", *flags, *macros, "-o", library, SOURCE, "-ldl"], check=True)
        environment = {**os.environ, "LD_PRELOAD": str(library), "MODEL_DISK": str(state)}
        for stall_ns, stalls in ((0, 0), (NANOS["STALL_PERIOD"], 1)):
            state.write_bytes(struct.pack("4q", stall_ns, 0, 0, 0))
            nanos = subprocess.check_output([sys.executable, "-BSc", WRITER], env=environment)
            self.assertGreaterEqual(int(nanos), NANOS["SYNC"] + BYTES * NANOS["BYTE"])
            _, stalled, flushed, _ = struct.unpack("4q", state.read_bytes())
            self.assertEqual((stalled, flushed), (stalls, BYTES + PAGE_BYTES))


if __name__ == "__main__":
    unittest.main()
