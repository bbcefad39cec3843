"""The choice of an address and an interface, and torchrun's options, on described machines."""

import os
import socket
from types import SimpleNamespace
from unittest import mock

import pytest
from torch.distributed import HashStore
from torch.distributed.elastic.rendezvous.dynamic_rendezvous import DynamicRendezvousHandler
from torch.distributed.run import parse_args

from gossipsim.experiments.execution.rank_disks import Disk, warn_about_other_disks
from gossipsim.utils import addresses
from gossipsim.world import agent, loopback

TWO_CARDS = {"eth0": ["192.168.0.5"], "eth1": ["10.0.0.1", "fe80::1%eth1"]}


@pytest.fixture
def install(monkeypatch, tmp_path):
    """Describes the machine `zeta`. Its docker0 has no link, and no packet leaves it."""

    def install(cards, own_address="127.0.1.1", default=None, requested=""):
        cards = {"lo": ["127.0.0.1"], "docker0": ["172.17.0.1"], **cards}
        entries = {card: [SimpleNamespace(family=socket.AF_INET, address=ip) for ip in cards[card]] for card in cards}
        states = {card: SimpleNamespace(isup=card != "docker0") for card in cards}
        names = {"zeta": own_address, "localhost": "127.0.0.1"}
        routes = "Iface Destination Gateway Flags RefCnt Use Metric Mask\neth0 0000A8C0 0 1 0 0 0 00FFFFFF\n"
        (tmp_path / "route").write_text(routes + (f"{default} 00000000 0 3 0 0 0 00000000\n" if default else ""))
        probe = mock.MagicMock()
        probe().__enter__().getsockname.return_value = ("10.0.0.1", 1)
        monkeypatch.setattr(addresses, "ROUTING_TABLE", tmp_path / "route")
        monkeypatch.setattr(addresses.psutil, "net_if_addrs", lambda: entries)
        monkeypatch.setattr(addresses.psutil, "net_if_stats", lambda: states)
        monkeypatch.setattr(socket, "gethostname", lambda: "zeta")
        monkeypatch.setattr(socket, "getaddrinfo", lambda name, *_, **__: [(0, 0, 0, "", (names.get(name, name), 0))])
        monkeypatch.setattr(socket, "socket", probe)
        monkeypatch.setenv("GLOO_SOCKET_IFNAME", requested)

    return install


@pytest.mark.parametrize(
    ("head", "machine", "address", "interface"),
    [
        ("10.0.0.1", {"cards": TWO_CARDS, "default": "eth0"}, "10.0.0.1", "eth1"),
        ("10.0.0.9", {"cards": TWO_CARDS, "own_address": "192.168.0.5"}, "10.0.0.1", "eth1"),
        ("10.0.0.1", {"cards": TWO_CARDS, "requested": "eth0"}, "10.0.0.1", "eth0"),
        ("zeta", {"cards": {"eth1": ["10.0.0.1"], "veth": ["fe80::2%veth"]}}, "10.0.0.1", "eth1"),
        ("zeta", {"cards": TWO_CARDS, "default": "eth1"}, "10.0.0.1", "eth1"),
        ("zeta", {"cards": TWO_CARDS, "default": "eth0", "requested": "eth1"}, "10.0.0.1", "eth1"),
        ("zeta", {"cards": {}}, "127.0.0.1", "lo"),
        ("127.0.0.1", {"cards": TWO_CARDS}, "127.0.0.1", "lo"),
        ("localhost", {"cards": TWO_CARDS, "own_address": "10.0.0.1"}, "10.0.0.1", "eth1"),
        ("zeta", {"cards": {"eth0": ["192.168.0.5", "10.0.0.1"]}, "own_address": "10.0.0.1"}, "10.0.0.1", ""),
    ],
)
def test_address_and_interface_follow_the_head(install, head, machine, address, interface):
    install(**machine)
    assert addresses.find_route(head).source == address
    assert addresses.choose_gloo_interface(address) == interface


def complete(head, *options):
    parsed = parse_args(["--nnodes=2", "--rdzv_backend=c10d", f"--rdzv_endpoint={head}:29500", *options, "train.py"])
    agent.complete_options(parsed)
    return parsed


def test_ambiguous_head_is_refused_unless_it_is_alone(install):
    install(TWO_CARDS)
    with pytest.raises(ValueError, match=r"Set HEAD .* 192.168.0.5 \(eth0\), 10.0.0.1 \(eth1\)"):
        complete("zeta")
    assert complete("zeta", "--nnodes=1").local_addr == "127.0.0.1"


def test_head_hosts_the_store_and_waits_half_an_hour(install):
    install(TWO_CARDS)
    options = complete("10.0.0.1")
    assert (options.rdzv_endpoint, options.local_addr) == ("127.0.0.1:29500", "10.0.0.1")
    assert options.rdzv_conf == "join_timeout=1800"
    assert os.environ["GLOO_SOCKET_IFNAME"] == "eth1"


def test_other_machine_waits_half_an_hour_and_sorts_after_the_head(install, monkeypatch, capsys):
    install(TWO_CARDS)
    assert complete("10.0.0.9").local_addr > "10.0.0.9"
    minutes = iter(range(100))
    monkeypatch.setattr(agent, "time", SimpleNamespace(monotonic=lambda: 60 * next(minutes), sleep=lambda _: None))
    monkeypatch.setattr(socket, "create_connection", mock.Mock(side_effect=ConnectionRefusedError(111, "refused")))
    with pytest.raises(TimeoutError, match=r"within 1800 s.* HEAD must be"):
        complete("10.0.0.9")
    assert socket.create_connection.call_count == 31
    printed = capsys.readouterr().err
    assert printed.count("for the head 10.0.0.9:29500 (refused)") == 1
    assert printed.count("head's own interfaces. This machine has 192.168.0.5 (eth0), 10.0.0.1 (eth1)\n") == 1


def test_only_a_head_that_guesses_prints_its_other_addresses(install, capsys):
    install(TWO_CARDS, default="eth0")
    addresses.find_route("zeta")
    printed = capsys.readouterr()
    assert "offers 192.168.0.5." in printed.err
    assert printed.err.endswith("interface: 10.0.0.1 (eth1)\n")
    assert not printed.out  # the launch scripts read it
    addresses.find_route("10.0.0.1")
    install({"eth1": ["10.0.0.1"]})
    addresses.find_route("zeta")
    assert not capsys.readouterr().err


@pytest.mark.parametrize("prefix", ["10.0.0.", "fd00::"])
def test_machines_follow_in_the_numeric_order_of_their_addresses(install, monkeypatch, prefix):
    install(TWO_CARDS)
    routes = [addresses.Route(f"{prefix}{number}", f"{prefix}8") for number in (8, 9, 10, 99, 100)]
    monkeypatch.setattr(agent, "_wait_for_head", mock.Mock(side_effect=routes))
    names = [complete("head").local_addr for _ in routes]
    assert names == sorted(names)


@pytest.mark.parametrize(("address", "raised"), [("127.0.1.1", ValueError), ("10.0.0.2", RuntimeError)])
def test_only_a_loopback_address_gets_the_remedy(monkeypatch, address, raised):
    monkeypatch.setenv("GROUP_WORLD_SIZE", "2")
    monkeypatch.setattr(loopback, "POLL_SECONDS", 0.01)
    with pytest.raises(raised, match=address), loopback.explain_loopback(HashStore()):
        raise RuntimeError(f"Gloo connectFullMesh failed: Connection refused, remote=[{address}]:13730$1")


def test_only_an_experiment_that_rank_0_lacks_is_to_be_copied(tmp_path):
    (tmp_path / "exp_0001").mkdir()
    empty, holder = Disk("alpha", None), Disk("zeta", "/w/exp_0007")
    for exp_id, target in [(None, "exp_0003"), (7, "exp_0007")]:
        (warning,) = warn_about_other_disks([empty, holder], tmp_path, exp_id)
        assert f"copy zeta:/w/exp_0007 to alpha:{tmp_path / target}," in warning
    for disks in ([], [empty, empty], [holder, holder], [holder, empty]):
        assert not warn_about_other_disks(disks, tmp_path, None)


@pytest.mark.parametrize(
    ("required", "joined", "is_refused"), [(2, 1, True), (3, 2, True), (2, 2, False), (1, 2, False)]
)
def test_rendezvous_below_the_minimum_is_refused(monkeypatch, required, joined, is_refused):
    meeting = SimpleNamespace(world_size=joined)
    monkeypatch.setattr(DynamicRendezvousHandler, "next_rendezvous", lambda _: meeting)
    handler = SimpleNamespace(settings=SimpleNamespace(min_nodes=required, max_nodes=3))
    agent.require_machines()
    if is_refused:
        with pytest.raises(agent.MissingMachines, match=f"requires {required} machines, .* only {joined}.* clocks"):
            DynamicRendezvousHandler.next_rendezvous(handler)
    else:
        assert DynamicRendezvousHandler.next_rendezvous(handler) is meeting


@pytest.mark.parametrize(
    ("options", "awaited"),
    [
        ("--master_addr=10.0.0.9 --master_port=29511", ("10.0.0.9", 29511)),
        ("--master_addr=10.0.0.9", ("10.0.0.9", 29500)),
        ("--master_addr=[fd00::9]", ("fd00::9", 29500)),
        ("--master_addr=10.0.0.9 --rdzv_endpoint=10.0.0.8:29512", ("10.0.0.8", 29512)),
    ],
)
def test_static_rendezvous_waits_for_the_master(install, monkeypatch, options, awaited):
    install(TWO_CARDS)
    monkeypatch.setattr(socket, "create_connection", mock.Mock())
    parsed = parse_args(["--nnodes=2", "--node_rank=1", *options.split(), "train.py"])
    agent.complete_options(parsed)
    assert socket.create_connection.call_args.args[0] == awaited
    assert "timeout=1800" in parsed.rdzv_conf.split(",")


@pytest.mark.parametrize("options", ["", "--nnodes=1 --master_port=29511", "--nnodes=2 --master_addr=10.0.0.1"])
def test_master_leaves_the_endpoint_to_torchrun(install, options):
    install(TWO_CARDS)
    parsed = parse_args([*options.split(), "train.py"])
    agent.complete_options(parsed)
    assert parsed.rdzv_endpoint == ""
