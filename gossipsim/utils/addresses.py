"""The address and the network interface with which this machine takes part in a job, from the address of its head.

torchrun and gloo take both from the host name. That name is 127.0.1.1 on Debian and Ubuntu, and unknown to the other
machines without DNS. The launch scripts use the route to the head instead:

    python -m gossipsim.utils.addresses head HEAD        prints the address at which other machines reach the head
    python -m gossipsim.utils.addresses interface HEAD   prints the value for GLOO_SOCKET_IFNAME, if gloo needs one
"""

from __future__ import annotations

import os
import socket
import sys
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path
from typing import NamedTuple

import psutil

ROUTING_TABLE = Path("/proc/net/route")


class Route(NamedTuple):
    """The address of this machine, and the address of the head. They are equal on the head."""

    source: str
    head: str


def find_route(head: str) -> Route:
    """The route to the machine with the name or address `head`. No packet is sent to it.

    Raises:
        OSError: The name is unknown, or no route leads there.
        ValueError: The name is a loopback address here, and several interfaces could lead to the other machines.
    """
    addresses = _resolve_name(head)
    outer = [address for address in addresses if not _is_loopback(address)]
    if not outer:
        address = _choose_head_address(head)
        return Route(address, address)
    for address in outer:
        # Behind NAT, only the host name shows that an address belongs to this machine.
        if address in _list_interfaces() or address == _resolve_host_name():
            return Route(address, address)
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        with suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect((address, 1))  # for UDP, this only looks up the route
            return Route(probe.getsockname()[0], address)
    raise OSError(f"no route leads to {outer[0]}")


def choose_gloo_interface(address: str) -> str:
    """GLOO_SOCKET_IFNAME for an address of this machine. The user's value wins. Empty: gloo should choose."""
    if requested := os.environ.get("GLOO_SOCKET_IFNAME"):
        return requested
    interface = _list_interfaces().get(address, "")
    # gloo takes the first address of an interface. It finds a later one only through the host name.
    if address != _find_first_address(interface) and address == _resolve_host_name():
        return ""
    return interface


def _choose_head_address(head: str) -> str:
    """The address that the head offers to other machines, if it knows itself by a loopback address."""
    requested = os.environ.get("GLOO_SOCKET_IFNAME", "").split(",")[0]
    if address := _find_first_address(requested):
        return address
    outer = {address: interface for address, interface in _list_interfaces().items() if not _is_loopback(address)}
    if (address := _resolve_host_name()) in outer:
        return address
    if not outer or head == "localhost" or head in _resolve_name(head):  # the job stays on this machine
        return "127.0.0.1"
    if len(set(outer.values())) == 1:
        guess = next(iter(outer))
    else:
        guess = _find_first_address(_read_default_interface())
    remedy = "HEAD to the address that the other machines reach, or GLOO_SOCKET_IFNAME to its interface"
    others = describe_own_addresses(without=guess)
    if not guess:
        raise ValueError(f"{head} is a loopback address on this machine. Set {remedy}: {others}")
    if others:
        choice = f"{head} is a loopback address on this machine, so the head offers {guess}"
        print(f"{choice}. If the job does not start, set {remedy}: {others}", file=sys.stderr, flush=True)
    return guess


def describe_own_addresses(without: str = "") -> str:
    """This machine's addresses with their interfaces, except for loopback and `without`. Empty if there are none."""
    return ", ".join(
        f"{address} ({interface})"
        for address, interface in _list_interfaces().items()
        if not _is_loopback(address) and address != without
    )


def _list_interfaces() -> dict[str, str]:
    """Address -> interface, for the interfaces with a link. Link-local IPv6 is left out, since each one has it."""
    connected = {interface for interface, state in psutil.net_if_stats().items() if state.isup}
    interfaces = {}
    for interface, entries in psutil.net_if_addrs().items():
        if interface.partition(":")[0] not in connected:  # eth0:1 is a further address of eth0
            continue
        for entry in entries:
            if entry.family in (socket.AF_INET, socket.AF_INET6) and not entry.address.startswith("fe80:"):
                interfaces[entry.address] = interface
    return interfaces


def _find_first_address(interface: str) -> str:
    return next((address for address, owner in _list_interfaces().items() if owner == interface), "")


def _read_default_interface() -> str:
    """The interface of the default route, or "". The kernel lists the preferred route first."""
    with suppress(OSError):
        for line in ROUTING_TABLE.read_text().splitlines()[1:]:
            interface, _destination, _gateway, _flags, _references, _uses, _metric, mask, *_ = line.split()
            if int(mask, 16) == 0:
                return interface
    return ""


def _resolve_name(name: str) -> list[str]:
    """The addresses of a name, with IPv4 first, as gloo prefers on an interface."""
    entries = socket.getaddrinfo(name, None, type=socket.SOCK_STREAM)
    addresses = [str(endpoint[0]) for *_, endpoint in entries]
    return sorted(addresses, key=lambda address: ":" in address)


def _resolve_host_name() -> str:
    try:
        return _resolve_name(socket.gethostname())[0]
    except OSError:
        return ""


def _is_loopback(address: str) -> bool:
    return ip_address(address).is_loopback


def main(field: str, head: str) -> None:
    """Prints the "head" or the "interface". Exits with 1 if the head cannot be found yet, and 2 if it is ambiguous."""
    try:
        route = find_route(head)
    except OSError as error:
        sys.exit(f"cannot find the head {head}: {error}")
    except ValueError as error:
        print(f"error: {error}", file=sys.stderr)
        sys.exit(2)
    print(route.head if field == "head" else choose_gloo_interface(route.source))


if __name__ == "__main__":
    main(*sys.argv[1:])
