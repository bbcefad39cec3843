"""Private APIs of PyTorch stay in one module, and runs keep their results if this version no longer has them."""

import pkgutil
import re
from datetime import timedelta
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.optim import lr_scheduler

import gossipsim as gs
from gossipsim.utils import torch_private
from tests.helpers import config, spec
from tests.warm import elsewhere

PRIVATE = re.compile(
    r"\btorch(\.\w+)*\._[A-Za-z]|from torch\S* import .*(?<![\w])_[A-Za-z]"
    r"|(?<!self)\._(buffers|parameters|version|apply)\b"
    r"|\._\w*(forward|backward|step|grad)\w*_hooks\b"
)


@pytest.mark.slow
def test_private_apis_are_used_in_one_module():
    files = [file for file in Path(gs.__file__).parent.rglob("*.py") if file != Path(torch_private.__file__)]
    assert [f"{file.name}: {match[0]}" for file in files for match in PRIVATE.finditer(file.read_text())] == []


def test_installed_torch_can_be_inspected():
    assert torch_private.CAN_INSPECT
    assert not torch_private.may_have_global_hooks()


# Without the following private names, the fallbacks change the behavior, and give no message.


@pytest.mark.parametrize(
    "path",
    [
        "torch.nn.modules.batchnorm:_BatchNorm",
        "torch.utils.data._utils.worker:_worker_loop",
        "torch.utils.data._utils.signal_handling:_set_worker_signal_handlers",
        "torch.library:_scoped_library",
        "torch:ops.aten.scaled_dot_product_attention.default._dispatch_cache.clear",
        "torch:ops.aten.scaled_dot_product_attention.default.decompose",
    ],
)
def test_torch_has_the_private_function(path):
    assert callable(pkgutil.resolve_name(path))


def test_compiled_module_names_its_original():
    module = nn.Identity()
    assert dict(torch.compile(module, backend="eager").named_children()) == {"_orig_mod": module}


def test_tensor_lists_its_gradient_hooks():
    tensor = torch.zeros(1, requires_grad=True)
    tensor.register_hook(abs)
    tensor.register_post_accumulate_grad_hook(print)
    assert list(tensor._backward_hooks.values()) == [abs]
    assert list(tensor._post_accumulate_grad_hooks.values()) == [print]


def test_nested_schedules_list_their_parts():
    optimizer = torch.optim.SGD([torch.zeros(1)])
    parts = [lr_scheduler.ConstantLR(optimizer), lr_scheduler.LinearLR(optimizer)]
    sequence = lr_scheduler.SequentialLR(optimizer, parts, milestones=[3])
    assert (list(sequence._schedulers), sequence._milestones) == (parts, [3])
    assert list(lr_scheduler.ChainedScheduler(parts)._schedulers) == parts


def test_process_group_has_its_timeout(monkeypatch):
    def check_timeout():
        dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1, timeout=timedelta(seconds=77))
        assert torch_private.read_group_timeout(dist.group.WORLD) == 77

    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    elsewhere(check_timeout)


def adapted():
    base = nn.Sequential(nn.Flatten(), nn.Linear(64, 8), nn.BatchNorm1d(8), nn.Linear(8, 10))
    return gs.models.LoRA(base, rank=2)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::gossipsim.ExperimentWarning")
@pytest.mark.parametrize("model", [spec("gossipsim.models.MLP", hidden=[8]), adapted], ids=["MLP", "LoRA"])
def test_fallbacks_give_the_results_of_the_loop(model, tmp_path, monkeypatch):
    task = spec("gossipsim.tasks.DigitsSupervisedTask", train_size=96)
    document = config(task, model, spec("torch.optim.SGD", lr=0.1), trainer={"steps": 4, "merge": True}, nodes=4)
    (expected,) = gs.run(
        document, workflow=tmp_path, processes=1, overrides={"trainer.params.engine": "loop"}, new=True
    ).runs
    monkeypatch.setattr(torch_private, "CAN_INSPECT", False)
    monkeypatch.delattr(torch, "_lazy_clone")
    monkeypatch.delattr(torch._C, "_data_address")
    (run,) = gs.run(
        document, workflow=tmp_path, processes=1, overrides={"trainer.params.engine": "auto"}, new=True
    ).runs
    assert run.timing[0]["engine"].startswith("loop")
    assert gs.testing.fingerprint(run) == gs.testing.fingerprint(expected)
