"""torchrun for machines that know only the address of their head, which gets rank 0. It takes torchrun's options:

python -m gossipsim.world.agent --nnodes=2 --rdzv_backend=c10d --rdzv_endpoint=10.0.0.1:29500 train.py
"""

from __future__ import annotations

import os
import re
import socket
import sys
import time
from argparse import Namespace
from ipaddress import ip_address

from torch.distributed import run as torchrun
from torch.distributed.elastic.rendezvous import RendezvousInfo
from torch.distributed.elastic.rendezvous.dynamic_rendezvous import DynamicRendezvousHandler
from torch.distributed.elastic.rendezvous.utils import parse_rendezvous_endpoint

from gossipsim.utils.addresses import Route, choose_gloo_interface, describe_own_addresses, find_route
from gossipsim.utils.thread_binding import undo_binding
from gossipsim.world.job_store import choose_startup_timeout
from gossipsim.world.transport import read_timeout

C10D_PORT = 29400
MASTER_PORT = 29500
CONNECT_SECONDS = 10.0
RETRY_SECONDS = 0.5


class MissingMachines(Exception):
    """The rendezvous has ended with fewer machines than the job requires."""


def complete_options(options: Namespace) -> None:
    """Waits for the head, and sets what torchrun and gloo would take from host names. The user's settings win.

    Raises:
        TimeoutError: The head has not started in time.
        ValueError: A setting is invalid, or the head has several addresses to choose from.
    """
    is_static = options.rdzv_backend == "static"
    follows_master = is_static and not options.rdzv_endpoint  # as in torchrun, which then fills in the endpoint
    if follows_master:
        head = options.master_addr.strip("[]")
        port = options.master_port or MASTER_PORT
    else:
        head, port = parse_rendezvous_endpoint(options.rdzv_endpoint, C10D_PORT)
    seconds = choose_startup_timeout(read_timeout()).total_seconds()
    is_alone = options.nnodes == "1" or (follows_master and options.nnodes == "1:1")
    if is_alone:
        route = find_route("127.0.0.1")
    elif re.search(r"is_host *= *[1ty]", options.rdzv_conf.lower()):  # the user says that this machine is the head
        address = find_route(head).head
        route = Route(address, address)
    else:
        route = _wait_for_head(head, port, seconds)

    if route.source == route.head:
        if not follows_master:
            options.rdzv_endpoint = f"127.0.0.1:{port}"  # so torchrun hosts the store, which listens on all addresses
        options.local_addr = options.local_addr or route.source
    else:
        # torchrun numbers the machines in the order of this text, and connects only to the first. "~" sorts last.
        padded = ".".join(f"{byte:03d}" for byte in ip_address(route.source).packed)  # so .9 precedes .10
        options.local_addr = options.local_addr or f"~{padded}"
        options.rdzv_conf = f"is_host=0,{options.rdzv_conf}"
    timeout_key = "timeout" if is_static else "join_timeout"
    options.rdzv_conf = f"{timeout_key}={seconds:.0f},{options.rdzv_conf}".rstrip(",")
    if interface := choose_gloo_interface(route.source):
        os.environ["GLOO_SOCKET_IFNAME"] = interface
    if not is_alone:
        _announce_wait(f"all {options.nnodes} machines to join the head {route.head}:{port}, which has rank 0", seconds)


def _wait_for_head(head: str, port: int, seconds: float) -> Route:
    """The route to the head, once it listens. Even its name may be unknown before it starts, as in containers."""
    deadline = time.monotonic() + seconds
    is_announced = False
    while True:
        try:
            route = find_route(head)
            if route.source != route.head:
                socket.create_connection((head, port), CONNECT_SECONDS).close()
            return route
        except OSError as error:
            reason = error.strerror or str(error)
        if time.monotonic() > deadline:
            raise TimeoutError(
                f"the head {head}:{port} did not answer within {seconds:g} s ({reason}). {_advise_on_head()}"
            )
        if not is_announced:
            _announce_wait(f"the head {head}:{port} ({reason})", seconds)
            print(_advise_on_head(), file=sys.stderr, flush=True)
            is_announced = True
        time.sleep(RETRY_SECONDS)


def _advise_on_head() -> str:
    """Behind NAT, the head does not recognize its public address, and waits for itself."""
    own = describe_own_addresses() or "only loopback addresses"
    return f"HEAD must be an address of one of the head's own interfaces. This machine has {own}"


def _announce_wait(awaited: str, seconds: float) -> None:
    print(f"waiting up to {seconds / 60:.0f} minutes for {awaited}", file=sys.stderr, flush=True)


def require_machines() -> None:
    """Makes each rendezvous of this process raise MissingMachines if it ends below the minimum of `--nnodes`.

    torchrun drops a machine whose last heartbeat looks older than 15 s by the local clock, even from a complete
    rendezvous. A longer timeout does not help: an agent that was stopped while it waited would keep its place.
    """
    meet = DynamicRendezvousHandler.next_rendezvous

    def meet_and_count(self: DynamicRendezvousHandler) -> RendezvousInfo:
        meeting = meet(self)
        required = self.settings.min_nodes
        if meeting.world_size < required:
            raise MissingMachines(
                f"the job requires {required} machines, but torchrun has kept only {meeting.world_size}. It drops a "
                "machine that has stopped, or whose clock is more than 10 s behind another's. Compare `date -u` on "
                "all machines, synchronize their clocks, and start the job again"
            )
        return meeting

    DynamicRendezvousHandler.next_rendezvous = meet_and_count  # type: ignore[method-assign]


def main() -> None:
    options = torchrun.get_args_parser().parse_args()
    try:
        complete_options(options)
    except (OSError, ValueError) as error:
        sys.exit(f"error: {error}")
    except KeyboardInterrupt:
        sys.exit(130)
    undo_binding()
    require_machines()
    try:
        torchrun.run(options)  # type: ignore[no-untyped-call]
    except MissingMachines as error:
        sys.exit(f"error: {error}")


if __name__ == "__main__":
    main()
