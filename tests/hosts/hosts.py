"""Hosts on this machine: network namespaces on one bridge, without a route to anywhere else."""

from __future__ import annotations

import ctypes
import itertools
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from tests import warm

SUBNET = "10.77.83"
CARD = "card"
"""The network interface of every host."""

RANKS = 2
"""Default number of ranks per host in a torchrun job."""

RUNNER = ("-m", "gossipsim.runner", "--config", "c.json")

Job = subprocess.Popen[str]

_CLONE_NEWNS = 0x20000
_ports = itertools.count(29_700)
_functions: list[Callable[[], Any]] = []
"""Functions of :meth:`Hosts.call`, which forked ranks inherit."""


def obstacle() -> str | None:
    """Why there can be no such hosts here."""
    if os.geteuid() != 0:
        return "network namespaces need root"
    missing = [name for name in ("ip", "ss", "tc", "nft") if shutil.which(name) is None]
    if missing:
        return f"not installed: {', '.join(missing)}"
    probe = f"gossipsim-{os.getpid()}-probe"
    made = subprocess.run(["ip", "netns", "add", probe], check=False, capture_output=True, text=True)
    if made.returncode != 0:
        return f"no network namespaces: {made.stderr.strip()}"
    _ip("netns", "del", probe)
    return None


class Hosts:
    """A context with `count` hosts, each linked to a switch without a limit. Host k has the address subnet.k+1."""

    def __init__(self, count: int = 2, subnet: str = SUBNET) -> None:
        self.subnet = subnet
        prefix = f"gossipsim-{os.getpid()}-{next(_ports)}"
        self.names = [f"{prefix}-{host}" for host in range(count)]
        self._switch = f"{prefix}-switch"

    def __enter__(self) -> Hosts:
        try:
            self._connect()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        for name in (*self.names, self._switch):
            subprocess.run(["ip", "netns", "del", name], capture_output=True, check=False)

    def _connect(self) -> None:
        for name in (self._switch, *self.names):
            _ip("netns", "add", name)
        _ip("-n", self._switch, "link", "add", "switch", "up", "type", "bridge")
        counters = "".join(
            f"add rule ip sent leaving ip daddr {self.subnet}.{k + 1} counter;" for k in range(len(self.names))
        )
        for host, name in enumerate(self.names):
            _ip("-n", self._switch, "link", "add", f"port{host}", "type", "veth", "peer", "name", CARD, "netns", name)
            _ip("-n", self._switch, "link", "set", f"port{host}", "master", "switch")
            _ip("-n", name, "addr", "add", f"{self.subnet}.{host + 1}/24", "dev", CARD)
            for place, device in ((self._switch, f"port{host}"), (name, CARD), (name, "lo")):
                _ip("-n", place, "link", "set", device, "mtu", "9000", "up")
            _in(name, "nft", "add table ip sent; add chain ip sent leaving { type filter hook output priority 0; }")
            _in(name, "nft", counters)

    def use_plain_tcp(self) -> None:
        """Makes TCP independent of this machine's settings and load.

        Loss probes send data twice if an acknowledgment is late, and BBR paces by its own estimate of the bandwidth.
        """
        for name in self.names:
            _in(name, "sh", "-c", "echo 0 > /proc/sys/net/ipv4/tcp_early_retrans")
            _in(name, "sh", "-c", "echo reno > /proc/sys/net/ipv4/tcp_congestion_control")

    def keep_tcp_windows(self) -> None:
        """Stops TCP from starting slowly again on a connection that was idle."""
        for name in self.names:
            _in(name, "sh", "-c", "echo 0 > /proc/sys/net/ipv4/tcp_slow_start_after_idle")

    def cable(self, state: str) -> None:
        """Sets all links "up" or "down"."""
        for host in range(len(self.names)):
            _ip("-n", self._switch, "link", "set", f"port{host}", state)

    def lose(self, percent: int) -> None:
        """Drops this share of the packets that arrive at any host, at random."""
        rules = (
            "add table inet loss; add chain inet loss arriving { type filter hook input priority 0; };"
            f'add rule inet loss arriving iifname "{CARD}" numgen random mod 100 < {percent} drop'
        )
        for name in self.names:
            _in(name, "nft", rules)

    def limit(self, bandwidth: float, burst: int = 32_768) -> None:
        """Limits each direction of every link to `bandwidth` bytes per second, including the headers of packets.

        Args:
            burst: Bytes that pass at once after a pause; more than a packet of 9,000.
        """
        bucket = ["root", "tbf", "rate", f"{8 * bandwidth:.0f}bit", "burst", str(burst), "limit", "64mb"]
        for host, name in enumerate(self.names):
            for place, device in ((self._switch, f"port{host}"), (name, CARD)):
                _in(place, "tc", "qdisc", "replace", "dev", device, *bucket)

    def call(self, function: Callable[[], Any], folder: Path, seconds: float) -> list[Any]:
        """Calls a function in one forked rank per host, with the variables of torchrun. Returns their JSON values."""
        size, port = len(self.names), next(_ports)
        meeting = {"MASTER_ADDR": f"{SUBNET}.1", "MASTER_PORT": str(port), "WORLD_SIZE": str(size)}
        meeting |= {"TORCHELASTIC_RUN_ID": "hosts", "LOCAL_RANK": "0", "LOCAL_WORLD_SIZE": "1"}
        code = f"from {__name__} import _answer_call; _answer_call()"
        logs = [folder / f"rank{rank}.log" for rank in range(size)]
        jobs: list[Job] = []
        with _ending(jobs):
            _functions.append(function)
            for rank, log in enumerate(logs):
                with log.open("w") as output:
                    jobs.append(self._start(rank, ["-c", code], folder, meeting | {"RANK": str(rank)}, output))
            _functions.pop()
            deadline = time.monotonic() + seconds
            while None in (codes := [job.poll() for job in jobs]) and not any(codes) and time.monotonic() < deadline:
                time.sleep(0.02)
        if codes != [0] * size:
            raise RuntimeError("\n".join([f"exit codes {codes}", *(log.read_text()[-3000:] for log in logs)]))
        return [json.loads((folder / f"rank{rank}.json").read_text()) for rank in range(size)]

    @contextmanager
    def running(
        self,
        folder: Path,
        timeout: float,
        restarts: int = 0,
        *,
        program: Sequence[str] = RUNNER,
        ranks: int = RANKS,
        own_disks: bool = False,
    ) -> Iterator[list[Job]]:
        """A job with a torchrun on each host, which ends with the context.

        Args:
            folder: The working directory.
            own_disks: Whether host k sees its subfolder `disk<k>` in place of `folder`.
        """
        jobs: list[Job] = []
        port = next(_ports)
        with _ending(jobs):
            for host in range(len(self.names)):
                code = f"from {__name__} import _run_torchrun; _run_torchrun({f'disk{host}' if own_disks else None!r})"
                options = [f"--nnodes={len(self.names)}", f"--nproc_per_node={ranks}", *_meet(host, port, restarts)]
                settings = {"GOSSIPSIM_TIMEOUT": str(timeout)}
                jobs.append(self._start(host, ["-c", code, *options, *program], folder, settings, subprocess.PIPE))
            yield jobs

    def _start(self, host: int, arguments: list[str], folder: Path, settings: Mapping[str, str], output: Any) -> Job:
        environment = {
            warm.NAMESPACE: self.names[host],
            "GLOO_SOCKET_IFNAME": CARD,
            "GOSSIPSIM_TRANSPORT": "gloo",  # all hosts are this machine, and its ranks could share memory
            "OMP_NUM_THREADS": "1",
        }
        return warm.Popen(
            [sys.executable, *arguments],
            cwd=folder,
            stdout=output,
            stderr=subprocess.STDOUT,
            text=True,
            env=os.environ | environment | settings,
            start_new_session=True,
        )


def read_sent_bytes() -> list[int]:
    """On a host: the bytes that its kernel has sent to each host, with the headers of IP and TCP.

    A send returns before its data has left, so this waits for the acknowledgments. Retransmitted data counts once,
    since a busy machine makes TCP repeat segments that were only late.
    """
    deadline = time.monotonic() + 60
    while _sum_socket_counters(r"^ESTAB +\d+ +(\d+)", f"{SUBNET}.0/24"):  # the column Send-Q
        assert time.monotonic() < deadline, "the other hosts do not acknowledge"
        time.sleep(0.01)
    listing = subprocess.run(["nft", "-j", "list", "chain", "ip", "sent", "leaving"], check=True, capture_output=True)
    rules = [item["rule"] for item in json.loads(listing.stdout)["nftables"] if "rule" in item]
    return [
        rule["expr"][-1]["counter"]["bytes"] - _sum_socket_counters(r"bytes_retrans:(\d+)", f"{SUBNET}.{host + 1}")
        for host, rule in enumerate(rules)
    ]


def read_delivered_bytes(hosts: int) -> list[int]:
    """On a rank: the TCP data of gloo that each host has acknowledged.

    Unlike the number of headers and of heartbeats through the store, it does not depend on timing.
    """
    store = os.environ["MASTER_PORT"]
    without_store = f"sport != :{store} and dport != :{store}"
    return [_sum_socket_counters(r"bytes_acked:(\d+)", f"{SUBNET}.{host + 1}", without_store) for host in range(hosts)]


def _sum_socket_counters(pattern: str, destination: str, condition: str = "") -> int:
    """The sum of a number that `ss` prints for each TCP connection to the destination that meets its condition."""
    command = ["ss", "-tin", "dst", destination, *condition.split()]
    listing = subprocess.run(command, check=True, capture_output=True, text=True).stdout
    return sum(map(int, re.findall(pattern, listing, re.MULTILINE)))


def wait_for_lines(folder: Path, pattern: str, lines: int, seconds: float) -> None:
    """Until a file below `folder` that fits the pattern has so many lines."""
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        if any(len(path.read_bytes().splitlines()) >= lines for path in folder.glob(pattern)):
            return
        time.sleep(0.05)
    raise AssertionError(f"{pattern} has not had {lines} lines within {seconds:g} s")


def _meet(host: int, port: int, restarts: int) -> list[str]:
    """The options with which a host's torchrun finds the others."""
    if not restarts:
        return [f"--node_rank={host}", f"--master_addr={SUBNET}.1", f"--master_port={port}"]
    return [
        *(f"--max-restarts={restarts}", f"--local-addr={SUBNET}.{host + 1}"),
        f"--rdzv-conf=is_host={int(host == 0)}",  # it does not know its own address here
        *("--rdzv-backend=c10d", f"--rdzv-endpoint={SUBNET}.1:{port}", "--rdzv-id=gossipsim"),
    ]


@contextmanager
def _ending(jobs: list[Job]) -> Iterator[None]:
    try:
        yield
    finally:
        for job in jobs:
            if job.poll() is None:
                os.killpg(job.pid, signal.SIGKILL)
                job.wait()


def _answer_call() -> None:
    Path(f"rank{os.environ['RANK']}.json").write_text(json.dumps(_functions[-1]()))


def _run_torchrun(disk: str | None) -> None:
    """Runs torchrun, after mounting a subfolder over the working directory for this process and its children."""
    from torch.distributed.run import main

    if disk is not None:
        folder = os.getcwd()
        if ctypes.CDLL(None, use_errno=True).unshare(_CLONE_NEWNS):
            raise OSError(ctypes.get_errno(), "cannot create a mount namespace")
        subprocess.run(["mount", "--make-rprivate", "/"], check=True)
        subprocess.run(["mount", "--bind", disk, folder], check=True)
        os.chdir(folder)
    main(sys.argv[1:])


def _ip(*arguments: str) -> None:
    subprocess.run(["ip", *arguments], check=True, capture_output=True)


def _in(name: str, *command: str) -> None:
    subprocess.run(["ip", "netns", "exec", name, *command], check=True, capture_output=True)
