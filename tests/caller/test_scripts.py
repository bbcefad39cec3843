"""State that only a process of its own shows: the allocator, audit hooks, first imports, and process groups."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests import warm
from tests.world.ranks import free_port

START = """
import os, sys, torch
environment = {"PYTORCH_NVML_BASED_CUDA_CHECK": "1", **os.environ}
import gossipsim as gs
assert dict(os.environ) == environment
from tests.caller.state import list_changes, read_state

class Net(torch.nn.Linear):
    def __init__(self):
        super().__init__(4, 2)

def train(model, **options):
    data = torch.linspace(0, 1, 64).reshape(16, 4), torch.arange(16) % 2
    before = read_state()
    run = gs.train(model, data, nodes=2, steps=2, batch_size=4, **options).runs[0]
    assert not list_changes(before), list_changes(before)
    return run.summary["params_sha256"]
"""

ALONE = """
import networkx as nx
hooks = []
sys.addaudithook(lambda event, _: hooks.append(event) if event == "sys.addaudithook" else None)
train(Net, processes=1, topology=nx.Graph([(0, 1, {"weight": 0.1})]))
assert not hooks
count_resident_pages = lambda: int(open("/proc/self/statm").read().split()[1])
start = count_resident_pages()
torch.ones(75_000_000)
assert (count_resident_pages() - start) * os.sysconf("SC_PAGE_SIZE") < 50e6
"""

WITHOUT_COMPILER = """
classes = torch.optim.Optimizer, torch.optim.SGD, torch.optim.Adam
before = [dict(vars(cls)) for cls in classes]
make_adam = lambda parameters: torch.optim.Adam(parameters)
expected = train(Net, optimizer=make_adam, engine="loop")
train(Net, engine="stacked", jobs=2, seeds=[0, 1])
gs.minimize([lambda x: x.square().sum()] * 2, torch.ones(2), steps=2)
assert "torch._dynamo" not in sys.modules
assert [dict(vars(cls)) for cls in classes] == before

def loss(output, target):
    return torch.compile(lambda z: 1 * z, backend="eager")(torch.nn.functional.cross_entropy(output, target))

data = torch.linspace(0, 1, 64).reshape(16, 4), torch.arange(16) % 2
results = gs.train(Net, data, nodes=2, steps=2, batch_size=4, optimizer=make_adam, engine="loop", loss=loss)
assert results.runs[0].summary["params_sha256"] == expected
x = torch.ones(1, requires_grad=True)
x.grad = torch.ones(1)
torch.compile(torch.optim.SGD([x], lr=0.25).step, backend="eager")()
print("after a compiled step:", x.item())
x.sum().backward()
assert gs.train(Net, data, nodes=2, steps=2, engine="loop", processes="auto").runs[0].status == "complete"
"""

RANKS = """
import torch.distributed as dist
count_mappings = lambda: open("/proc/self/maps").read().count("memfd:gossipsim")
inherited = count_mappings()
expected = train(Net)
dist.init_process_group("gloo")
for _ in range(2):
    torch.manual_seed(dist.get_rank())
    train(Net())
    assert train(Net) == expected
    try:
        train(Net, overrides={"workflow": "script.py/below"})
    except gs.ConfigError:
        total = torch.ones(1)
    dist.all_reduce(total)
    assert total == 2
samples = [(torch.full((4,), k / 16), k % 2) for k in range(16)]
loader = torch.utils.data.DataLoader(samples, 4, sampler=torch.utils.data.DistributedSampler(samples))
wrapped = torch.nn.parallel.DistributedDataParallel(Net())
wrapped.module.register_buffer("adjacency", torch.eye(2).to_sparse())
results = gs.train(wrapped, loader, optimizer=torch.optim.SGD([wrapped.module.bias], lr=0.1), nodes=2, epochs=1)
assert results.runs[0].summary["shard_sizes"] == [8, 8]
assert torch.equal(results.model().weight, wrapped.module.weight)
del wrapped
dist.destroy_process_group()
assert train(Net) == expected
assert count_mappings() <= inherited
print("finished")
"""


def run_script(folder, text, *launcher, **variables):
    (folder / "script.py").write_text(START + text)
    environment = os.environ | {"PYTHONPATH": str(Path(__file__).parents[2]), **variables}
    environment.pop("TORCHINDUCTOR_CACHE_DIR", None)
    command = [sys.executable, *launcher, "script.py"]
    run = warm.run if launcher else subprocess.run
    job = run(command, cwd=folder, env=environment, capture_output=True, text=True, timeout=400, check=False)
    assert job.returncode == 0, job.stderr
    return job.stdout + job.stderr


@pytest.mark.slow
def test_first_call_on_a_terminal_leaves_no_trace_and_warns_once(tmp_path):
    assert run_script(tmp_path, ALONE, FORCE_COLOR="1", TERM="xterm").count("edges are ignored") == 1


@pytest.mark.release
def test_calls_do_not_import_the_compiler_and_leave_it_working(tmp_path):
    assert "after a compiled step: 0.75" in run_script(tmp_path, WITHOUT_COMPILER)


@pytest.mark.slow
def test_train_works_before_within_and_after_the_process_group_of_a_script(tmp_path):
    torchrun = "-m", "torch.distributed.run", "--nproc_per_node=2", "--master_addr=127.0.0.1"
    variables = {"GOSSIPSIM_TRANSPORT": "gloo", "GLOO_SOCKET_IFNAME": "lo"}
    assert run_script(tmp_path, RANKS, *torchrun, f"--master_port={free_port()}", **variables).count("finished") == 2
