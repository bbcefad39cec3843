"""OpenMP's binding is undone for further processes, but no other mask is left."""

import os
import subprocess
import sys
from types import SimpleNamespace

import psutil
import pytest
import threadpoolctl

from gossipsim.utils import thread_binding

pytestmark = pytest.mark.skipif(not hasattr(os, "sched_getaffinity"), reason="only Linux has masks")

PLACES = [{2}, {3}, {4}, {5}]


@pytest.fixture
def describe(monkeypatch):
    """Describes the variables, the mask, and the places of each copy of OpenMP. Returns the mask, which may change."""

    def describe(variables, mask, *copies):
        mask = set(mask)
        pools = SimpleNamespace(lib_controllers=[SimpleNamespace(dynlib=places) for places in copies])
        monkeypatch.setattr(os, "environ", dict(entry.split("=") for entry in variables.split()))
        monkeypatch.setattr(os, "sched_getaffinity", lambda _: mask)
        monkeypatch.setattr(os, "sched_setaffinity", lambda _, cores: mask.update(cores))
        monkeypatch.setattr(threadpoolctl, "ThreadpoolController", lambda: SimpleNamespace(select=lambda **_: pools))
        monkeypatch.setattr(thread_binding, "_list_places", list)
        return mask

    return describe


@pytest.mark.parametrize(
    ("variables", "mask", "copies", "expected"),
    [
        ("OMP_PROC_BIND=true", {2}, [PLACES], {2, 3, 4, 5}),
        ("OMP_PLACES=cores", {0, 4}, [[{0, 4}, {1, 5}]], {0, 1, 4, 5}),
        ("OMP_PROC_BIND=true", {2}, [[{2}], PLACES], {2, 3, 4, 5}),
        ("OMP_PROC_BIND=true", {2}, [PLACES, [{2}, {3}]], {2, 3}),
        ("OMP_PROC_BIND=true", {3}, [PLACES], {3}),
        ("OMP_PROC_BIND=true", {2, 3}, [PLACES], {2, 3}),
        ("OMP_PROC_BIND=true", {2}, [[]], {2}),
        ("OMP_PROC_BIND=true GOMP_CPU_AFFINITY=2-5", {2}, [PLACES], {2}),
        ("OMP_PROC_BIND=false OMP_PLACES=cores", {2}, [PLACES], {2}),
        ("", {2}, [PLACES], {2}),
    ],
)
def test_only_the_first_place_is_widened(describe, variables, mask, copies, expected):
    mask = describe(variables, mask, *copies)
    thread_binding.undo_binding()
    assert mask == expected


def test_bound_threads_get_the_cores_of_one_process(describe):
    describe("OMP_PROC_BIND=true", {2}, PLACES)
    assert [thread_binding.limit_to_bound_threads(4, threads) for threads in (1, 2, 8)] == [4, 2, 4]
    describe("", {2, 3, 4, 5})
    assert thread_binding.limit_to_bound_threads(4, 2) == 4


@pytest.mark.parametrize(
    ("variable", "masks", "warnings"),
    [
        ("OMP_PLACES=cores", [[0], [0]], 1),
        ("OMP_PLACES=cores", [[0], [1]], 0),
        ("OMP_PLACES=sockets", [[0, 1], [0, 1]], 0),
        ("OMP_PLACES=cores", [[0]], 0),
        ("", [[0], [0]], 0),
    ],
)
def test_only_ranks_that_share_a_place_are_warned(describe, monkeypatch, variable, masks, warnings):
    describe(f"TORCHELASTIC_RUN_ID=job LOCAL_WORLD_SIZE=2 {variable}", masks[0])
    ranks = [SimpleNamespace(cpu_affinity=mask.copy) for mask in masks]
    monkeypatch.setattr(psutil, "Process", lambda _: SimpleNamespace(children=lambda: ranks))
    monkeypatch.setattr(os, "cpu_count", lambda: 8)
    assert len(thread_binding.warn_about_binding()) == warnings


FORK = """
import os
os.sched_setaffinity(0, {cores})
from gossipsim.world.forks import fork
os.waitpid(fork(lambda: print(sorted(os.sched_getaffinity(0)), flush=True)), 0)
"""


@pytest.mark.slow
def test_fork_has_the_cores_of_the_job():
    cores = sorted(os.sched_getaffinity(0))[-1:]
    environment = os.environ | {"OMP_PROC_BIND": "true"}
    output = subprocess.check_output([sys.executable, "-c", FORK.format(cores=cores)], env=environment, timeout=120)
    assert output.decode().strip() == str(cores)
