"""The Rust tests that use the operating system pass on the oldest kernels, without root."""

import json
import os
import unittest
from pathlib import Path

from cluster import UNPRIVILEGED
from machine import MINTMARK, PATIENCE, Machine, boot

# Cargo targets and their filters. Each filter must match a test.
TESTS = {
    "mintmark_runtime": [
        *("accounts::", "boot_instant::", "child::", "cpu::", "hardening::", "unix::"),
        *("disk::", "disk_suite::", "network::", "network::delivery::", "network_suite::"),
    ],
    "runtime": [""],
    "node_agent": ["csi::", "workload::"],
    "agent": ["attestation::", "broker_endpoint::", "csi::", "workload_endpoint::"],
    "mintmark_svid_files": [""],
    "mintmark_daemon_commands": [""],
    "quick": ["processes::daemons::", "processes::restart::", "processes::wrappers::"],
}


class Interfaces(unittest.TestCase):
    def test_linux_5_10_with_cgroup_v2(self) -> None:
        self.check("5.10", cgroups=2)

    def test_linux_6_1_with_cgroup_v1(self) -> None:
        self.check("6.1", cgroups=1)

    def check(self, linux: str, cgroups: int) -> None:
        messages = map(json.loads, Path(os.environ["TEST_BINARIES"]).read_text().splitlines())
        built = {message["target"]["name"]: message for message in messages if message.get("profile", {}).get("test")}
        shares = [Path(os.path.commonpath([built[name][key] for name in TESTS])) for key in ("manifest_path", "executable")]
        machine = self.enterContext(Machine("interfaces", linux, cgroups, shares))
        boot(machine)
        for name, filters in TESTS.items():
            with self.subTest(name):
                package = Path(built[name]["manifest_path"]).parent
                command = f"TESTED_BINARY='{MINTMARK}' '{built[name]['executable']}' {' '.join(filters)}"
                output = machine.run(f"cd '{package}'; {UNPRIVILEGED} {command} | tee /dev/fd/4", timeout=4 * PATIENCE)
                print(name, output.splitlines()[-1], flush=True)
                for pattern in filters:
                    self.assertRegex(output, rf"test \S*{pattern}\S+ \.\.\. ok")
