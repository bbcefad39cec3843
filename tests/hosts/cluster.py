"""Slurm clusters in network namespaces: of this one machine, or of several test hosts."""

from __future__ import annotations

import os
import shutil
import socket
import subprocess
import time
from pathlib import Path

from tests.hosts import hosts
from tests.hosts.machines import Machine

ONE_MACHINE = """\
SlurmctldHost={host}(127.0.0.1)
NodeName={host} NodeAddr=127.0.0.1 CPUs=2 State=UNKNOWN
PartitionName=cpu Nodes=ALL Default=YES MaxTime=10
PartitionName=hidden Nodes=ALL Hidden=YES MaxTime=10
SlurmdSpoolDir={folder}/spool
CommunicationParameters=NoInAddrAny,NoCtldInAddrAny
"""

CONFIGURATION = """\
ClusterName=gossipsim
AuthType=auth/none
CredType=cred/none
AuthInfo=cred_expire=5
SlurmUser=root
StateSaveLocation={folder}/state
SlurmctldPidFile={folder}/slurmctld.pid
SlurmdPidFile={folder}/slurmd-%n.pid
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
SelectType=select/cons_tres
SelectTypeParameters=CR_Core
SchedulerParameters=batch_sched_delay=0,sched_interval=1,bf_interval=1
"""
"""Jobs that are queued again start after `cred_expire` seconds, 120 unless told."""

PATIENCE = 30

JOB_PATIENCE = 400
"""Seconds after which a job counts as hung. Beside other tests, each start can spend a minute on its imports."""


def obstacle() -> str | None:
    """Why there can be no such cluster here."""
    missing = [name for name in ("slurmctld", "slurmd", "sbatch") if shutil.which(name) is None]
    return f"not installed: {', '.join(missing)}" if missing else hosts.obstacle()


def start_daemons(machines: list[Machine]) -> Path:
    """Makes a cluster of machines that claim four CPUs each, and returns its slurm.conf. The first one controls it."""
    head = machines[0]
    (head.folder / "state").mkdir()
    lines = [
        f"SlurmctldHost={head.name}({head.address})",
        *(f"NodeName={machine.name} NodeAddr={machine.address} CPUs=4" for machine in machines),
        "PartitionName=cpu Nodes=ALL Default=YES",
        "SlurmdSpoolDir=/var/spool",  # the test's folder is too long for the path of a socket
        "SlurmdParameters=config_overrides",
        CONFIGURATION.format(folder=head.folder),
    ]
    configuration = head.folder / "slurm.conf"
    configuration.write_text("\n".join(lines))
    head.start(f"SLURM_CONF={configuration} slurmctld -D")
    for machine in machines:
        machine.start(f"SLURM_CONF={configuration} slurmd -D")
    return configuration


class SlurmCluster:
    """slurmctld and slurmd, which are ended by `stop`."""

    def __init__(self, folder: Path) -> None:
        self._namespace = f"gossipsim-{os.getpid()}-slurm"
        for name in ("state", "spool"):
            (folder / name).mkdir(parents=True)
        self._configuration = folder / "slurm.conf"
        host = socket.gethostname().partition(".")[0]
        self._configuration.write_text((ONE_MACHINE + CONFIGURATION).format(host=host, folder=folder))
        self._daemons: list[subprocess.Popen[bytes]] = []
        self._log = folder / "log"

    def start(self) -> None:
        subprocess.run(["ip", "netns", "add", self._namespace], check=True)
        for command in (  # a card beside the loopback device, without which no name is resolved
            "link set lo up",
            "link add card type veth peer name end",
            "addr add 10.77.84.1/24 dev card",
            "link set card up",
        ):
            subprocess.run(["ip", "-n", self._namespace, *command.split()], check=True)
        for daemon in ("slurmctld", "slurmd"):
            with self._log.open("ab") as log:
                command = self._inside(daemon, "-D")
                self._daemons.append(subprocess.Popen(command, env=self._environment(), stdout=log, stderr=log))
        deadline = time.monotonic() + PATIENCE
        while self.run("sinfo", "--partition=cpu", "--noheader", "--format=%T").stdout.strip() != "idle":
            assert time.monotonic() < deadline, self._log.read_text()
            time.sleep(0.1)

    def run(self, *command: str, cwd: Path | None = None) -> subprocess.CompletedProcess[str]:
        """A command on the machine of the cluster."""
        inside, environment = self._inside(*command), self._environment()
        return subprocess.run(
            inside, cwd=cwd, env=environment, capture_output=True, text=True, check=False, timeout=JOB_PATIENCE
        )

    def _inside(self, *command: str) -> list[str]:
        """Without `ip netns exec`, which hides this machine's /sys from slurmd."""
        return ["nsenter", f"--net=/run/netns/{self._namespace}", *command]

    def _environment(self) -> dict[str, str]:
        return {**os.environ, "SLURM_CONF": str(self._configuration)}

    def stop(self) -> None:
        """Ends jobs, daemons and the namespace."""
        if self._daemons:
            self.run("scancel", f"--user={os.getuid()}")
            deadline = time.monotonic() + PATIENCE
            while self.run("squeue", "--noheader").stdout and time.monotonic() < deadline:
                time.sleep(0.2)
        for daemon in reversed(self._daemons):
            daemon.terminate()
            daemon.wait(PATIENCE)
        subprocess.run(["ip", "netns", "del", self._namespace], capture_output=True, check=False)
