"""Hosts as their owners install them: each has its own host name, /etc/hosts, processes and folder, and no DNS."""

from __future__ import annotations

import ctypes
import os
import signal
import subprocess
import sys
import time
import uuid
from collections.abc import Callable, Sequence
from pathlib import Path

from tests import warm
from tests.hosts import warm_python
from tests.hosts.hosts import Hosts

ROOT = Path(__file__).parents[2]
PATIENCE = 600

_BOOT = """
mount --make-rprivate /
mount -t proc proc /proc
hostname "$1"
mount --bind etc/hosts /etc/hosts
mount --bind /dev/null /etc/resolv.conf
mount --bind etc/boot_id /proc/sys/kernel/random/boot_id
mount -t tmpfs spool /var/spool
"""

_PR_SET_PDEATHSIG = 1


class Machine:
    """A host whose commands get no prepared variable. Its folder has the launch scripts."""

    def __init__(self, namespace: str, address: str, folder: Path) -> None:
        self.address = address
        self.folder = folder
        self._namespace = namespace
        self._jobs: list[subprocess.Popen] = []
        (folder / "etc").mkdir(parents=True)
        (folder / "etc/boot_id").write_text(str(uuid.uuid4()))
        (folder / "launch").symlink_to(ROOT / "launch")
        (folder / "bin").mkdir()
        warm_python.install(folder / "bin")
        self.rename(folder.name)

    def rename(self, name: str, own_address: str = "127.0.1.1", known: Sequence[Machine] = ()) -> None:
        self.name = name
        lines = ["127.0.0.1 localhost", f"{own_address} {name}", *(f"{other.address} {other.name}" for other in known)]
        (self.folder / "etc/hosts").write_text("\n".join(lines) + "\n")

    def add_dead_end(self, address: str) -> None:
        """Adds an interface that reaches no other machine, and gives it the default route."""
        for command in (
            "link add access type veth peer name nowhere",
            f"addr add {address}/24 dev access",
            "link set nowhere up",
            "link set access up",
            "route add default dev access",
        ):
            subprocess.run(["ip", "-n", self._namespace, *command.split()], check=True)

    def start(self, command: str, *, is_cold: bool = False) -> None:
        """Starts a line of bash. Its processes end with it.

        Args:
            is_cold: Whether `python` starts a new interpreter. Otherwise it forks, and draws no report.
        """
        prepared = ("GLOO_", "NCCL_", "GOSSIPSIM_", "OMP_", "MKL_", "TORCH")
        environment = {name: value for name, value in os.environ.items() if not name.startswith(prepared)}
        programs = Path(sys.executable).parent if is_cold else self.folder / "bin"
        environment |= {"PATH": f"{programs}:{os.environ['PATH']}", warm.NAMESPACE: self._namespace}
        words = [sys.executable, "-c", f"from {__name__} import boot; boot({self.name!r}, {command!r})"]
        with (self.folder / f"{len(self._jobs) + 1}.log").open("w") as log:
            self._jobs.append(warm.Popen(words, cwd=self.folder, env=environment, stdout=log, stderr=log))

    @property
    def output(self) -> str:
        """The output of the last command, on one line."""
        return " ".join((self.folder / f"{len(self._jobs)}.log").read_text().split())

    @property
    def status(self) -> int | None:
        return self._jobs[-1].poll()

    def power_off(self) -> None:
        for job in self._jobs:
            job.kill()
            job.wait()


def boot(name: str, command: str) -> None:
    """Runs a command with its own host name, mounts and process IDs. All its processes end with this one."""
    os.unshare(os.CLONE_NEWUTS | os.CLONE_NEWNS | os.CLONE_NEWPID)
    if first_process := os.fork():
        sys.exit(os.waitstatus_to_exitcode(os.waitpid(first_process, 0)[1]))
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    subprocess.run(["bash", "-ec", _BOOT, "boot", name], check=True)
    sys.exit(warm_python.serve(["bash", "-c", command]))


class Machines:
    """A context with the machines 10.0.0.1, 10.0.0.2 and so on, as Debian installs them."""

    def __init__(self, folder: Path, names: Sequence[str]) -> None:
        self._hosts = Hosts(len(names), subnet="10.0.0")
        self._machines = [
            Machine(namespace, f"10.0.0.{index + 1}", folder / names[index])
            for index, namespace in enumerate(self._hosts.names)
        ]

    def __enter__(self) -> list[Machine]:
        self._hosts.__enter__()
        return self._machines

    def __exit__(self, *_: object) -> None:
        for machine in self._machines:
            machine.power_off()
        self._hosts.__exit__()


def wait_until(condition: Callable[[], object], machines: Sequence[Machine]) -> None:
    """Fails as soon as the last command of a machine does, or all have ended."""
    deadline = time.monotonic() + PATIENCE
    while not condition():
        statuses = [machine.status for machine in machines]
        is_over = any(statuses) or None not in statuses
        if (is_over and not condition()) or time.monotonic() > deadline:
            raise AssertionError("\n\n".join(machine.output[-4000:] for machine in machines))
        time.sleep(0.05)


def wait_for_success(machines: Sequence[Machine]) -> None:
    wait_until(lambda: all(machine.status == 0 for machine in machines), machines)
