"""Virtual machines whose disks lose all unflushed writes in a power cut.

A guest sees the host's /usr read-only, unless it has its own root file system. Its network reaches only the other guests.
"""

import os
import re
import shutil
import socket
import subprocess
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Self, TypeVar

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[2]
MINTMARK = Path(os.environ["MINTMARK"]).resolve()
LOGS = ROOT / "target/full/vms"
SUITES = {"5.10": "bullseye", "6.1": "bookworm", "6.12": "trixie"}
# Seconds. Emulation is over ten times slower than the host.
PATIENCE = 300

T = TypeVar("T")


class CommandError(AssertionError):
    """A command in a guest exited with a non-zero status."""


def until(description: str, probe: Callable[[], T | None]) -> T:
    """Returns the first true result of `probe`. A failed command counts as false."""
    deadline = time.monotonic() + PATIENCE
    error = None
    while time.monotonic() < deadline:
        try:
            if result := probe():
                return result
        except CommandError as failure:
            error = failure
        time.sleep(1)
    raise AssertionError(f"not within {PATIENCE} s: {description}; see {LOGS}") from error


def image(*name: str) -> Path:
    return Path(subprocess.check_output([HERE / "images", *name], text=True).strip())


def accelerator() -> list[str]:
    # Without hardware support, /dev/kvm can exist but be unable to boot an ordinary kernel.
    if os.access("/dev/kvm", os.W_OK) and re.search(r"\b(vmx|svm)\b", Path("/proc/cpuinfo").read_text()):
        return ["-accel", "kvm", "-cpu", "host"]
    return ["-accel", "tcg", "-cpu", "Nehalem,+rdrand"]


class Machine(ExitStack):
    def __init__(self, name: str, linux: str, cgroups: int = 2, shares: Sequence[Path] = (), selinux: bool = False) -> None:
        super().__init__()
        self.linux = linux
        self.cgroups = cgroups
        self.selinux = selinux
        self.shares = [Path("/usr"), MINTMARK.parent, *shares]
        self.kernel = image("kernel", SUITES[linux])
        self.log = LOGS / f"{name}-{linux}.log"
        self.processes: list[subprocess.Popen[bytes]] = []

    def __enter__(self) -> Self:
        LOGS.mkdir(parents=True, exist_ok=True)
        self.log.write_text("")
        self.directory = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="vm")))
        self.disk = self.directory / "disk"
        contents = ["-d", str(image("selinux"))] if self.selinux else []
        subprocess.check_output(["mkfs.ext4", "-q", *contents, self.disk, "4G"])
        self._write_initrd()
        self.callback(cut_power, self)
        return self

    def _write_initrd(self) -> None:
        root = self.directory / "root"
        shutil.copytree(HERE / "guest", root / "guest")
        shutil.copytree(self.kernel / "modules", root / "modules")
        shutil.copytree("/etc/alternatives", root / "etc/alternatives", symlinks=True)
        (root / "bin").mkdir()
        shutil.copy("/bin/busybox", root / "bin")
        (root / "init").symlink_to("guest/init")
        (root / "shares").write_text("".join(f"share{n} {path}\n" for n, path in enumerate(self.shares)))
        subprocess.check_call("find . | cpio -o -H newc --quiet >../initrd", shell=True, cwd=root)

    def _start_disk(self) -> None:
        """Serves the disk through a write cache that is lost with its process."""
        for name in ("disk.sock", "disk.pid"):
            (self.directory / name).unlink(missing_ok=True)
        command = "nbdkit -f -U disk.sock -P disk.pid --filter=cache file disk cache=writeback cache-min-block-size=4096"
        self.processes.append(subprocess.Popen(command.split(), cwd=self.directory))
        until("the disk is served", (self.directory / "disk.pid").exists)

    def _start_qemu(self) -> None:
        self.control, control = socket.socketpair()
        self.monitor, monitor = socket.socketpair()
        self.callback(self.control.close)
        self.callback(self.monitor.close)
        # With fixed addresses, QEMU translates a program once instead of at every start.
        options = f"console=ttyS0 quiet panic=-1 no_timer_check mitigations=off cryptomgr.notests norandmaps cgroups={self.cgroups}"
        if self.selinux:
            options += " system=disk security=selinux enforcing=1 systemd.unit=serve.service systemd.show_status=0"
        devices = f"""
            -m 1536 -nodefaults -display none -no-reboot -device virtio-rng
            -drive file=nbd:unix:disk.sock,format=raw,if=virtio
            -netdev socket,id=net,mcast=239.0.0.1:5000,localaddr=127.0.0.1
            -device virtio-net,netdev=net,romfile=,mac=52:54:00:00:00:0{list(SUITES).index(self.linux)}
            -chardev socket,id=monitor,fd={monitor.fileno()} -mon monitor
            -chardev socket,id=control,fd={control.fileno()} -serial chardev:console
            -device virtio-serial -device virtserialport,nr=1,chardev=control -device virtserialport,nr=2,chardev=log
        """.split()
        for name in ("console", "log"):
            devices += ["-chardev", f"file,id={name},path={self.log},append=on"]
        for n, path in enumerate(self.shares):
            devices += ["-virtfs", f"local,path={path},mount_tag=share{n},security_model=none,readonly=on,multidevs=remap"]
        boot = ["-kernel", str(self.kernel / "vmlinuz"), "-initrd", "initrd", "-append", options]
        command = ["qemu-system-x86_64", *accelerator(), *devices, *boot]
        with control, monitor:
            self.processes.append(subprocess.Popen(command, cwd=self.directory, pass_fds=[control.fileno(), monitor.fileno()]))

    def power_on(self) -> None:
        self._start_disk()
        self._start_qemu()

    def finish_boot(self) -> None:
        self._response("the boot", PATIENCE)
        assert self.run("uname -r").startswith(f"{self.linux}.")
        self.set_clock()
        if not self.selinux:
            self.install(MINTMARK)

    def _response(self, script: str, timeout: int) -> str:
        self.control.settimeout(timeout)
        response = b""
        while response.count(0) < 2:
            data = self.control.recv(65536)
            assert data, f"the guest stopped during {script}; see {self.log}"
            response += data
        output, status, _ = response.decode(errors="replace").split("\0")
        if status != "0":
            raise CommandError(f"{script}\nexited with {status}:\n{output}\n{self.log} ends with:\n{self.logged()[-2000:]}")
        return output

    def run(self, script: str, timeout: int = PATIENCE) -> str:
        """Runs a Bash script as root, and returns its standard output."""
        self.control.sendall(f"{script}\0".encode())
        return self._response(script, timeout)

    def start(self, command: str) -> int:
        """Starts a command whose output goes to the log, and returns its PID."""
        return int(self.run(f"{command} >&4 & echo $!"))

    def wait(self, pid: int) -> None:
        self.run(f"while [ -e /proc/{pid}/exe ]; do sleep 0.5; done")

    def append(self, path: str, text: str) -> None:
        self.run(f"cat >>{path} <<'END'\n{text}\nEND")

    def install(self, binary: Path) -> None:
        self.run(f"ln -sf '{binary}' /run/bin/mintmark")

    def logged(self) -> str:
        return self.log.read_text(errors="replace")

    def set_clock(self) -> None:
        """Steps the clock, as NTP would after a boot or a pause."""
        self.run("date")  # Its first start can take seconds.
        self.run(f"date -s @{time.time()}")

    def pause(self) -> None:
        """Stops the processor and the clock."""
        self.monitor.sendall(b"stop\n")

    def resume(self) -> None:
        self.monitor.sendall(b"cont\n")


def boot(*machines: Machine) -> None:
    for machine in machines:
        machine.power_on()
    for machine in machines:
        machine.finish_boot()


def cut_power(*machines: Machine) -> None:
    """Kills the machines and their disks' caches at the same moment."""
    processes = [process for machine in machines for process in machine.processes]
    for process in processes:
        process.kill()
    for process in processes:
        process.wait()
