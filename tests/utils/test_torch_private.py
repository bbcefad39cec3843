"""Private APIs of PyTorch stay in one module, and the installed version has all of them."""

import inspect
import re
from datetime import timedelta
from operator import attrgetter
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.optim import lr_scheduler

import gossipsim as gs
from gossipsim.utils import torch_private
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


PRIVATE_NAMES = {
    "torch": ["_lazy_clone", "_foreach_copy_", "Tensor._version", "_ops.OpOverload", "ops.aten._to_copy"],
    "torch._C": ["DisableTorchFunctionSubclass", "_data_address", "_storage_address", "_VariableFunctions", "_nn"],
    "torch.cpu": ["_is_avx512_bf16_supported"],
    "torch.cuda": ["_is_in_bad_fork"],
    "torch.library": ["_scoped_library"],
    "torch.nn": [
        "Module._apply",
        "modules.batchnorm._BatchNorm",
        "parallel.DistributedDataParallel._active_ddp_module",
    ],
    "torch.ops.aten.scaled_dot_product_attention.default": ["_dispatch_cache", "_op", "_schema", "decompose"],
    "torch.utils._python_dispatch": ["TorchDispatchMode._should_skip_dynamo"],
    "torch.utils.data._utils.signal_handling": ["_set_worker_signal_handlers"],
    "torch.utils.data._utils.worker": ["_worker_loop"],
}
NAMES_OF_THE_COMPILER = [
    "convert_frame.FRAME_COUNTER",
    "mutation_guard.GenerationTracker.generation_values",
    "symbolic_convert.tls",
]


def list_missing(owner, names):
    missing = []
    for name in names:
        try:
            attrgetter(name)(owner)
        except AttributeError:
            missing.append(name)
    return missing


@pytest.mark.parametrize("path", PRIVATE_NAMES)
def test_torch_has_the_private_names(path):
    owner = attrgetter(path.removeprefix("torch."))(torch) if "." in path else torch
    assert list_missing(owner, PRIVATE_NAMES[path]) == []


def test_compiler_has_the_private_names():
    torch_private.import_compiler()
    assert list_missing(torch._dynamo, NAMES_OF_THE_COMPILER) == []


def test_modules_and_optimizers_have_the_private_attributes():
    hooks = ["_forward_pre_hooks", "_forward_hooks", "_backward_pre_hooks", "_backward_hooks"]
    assert list_missing(nn.Identity(), [*hooks, "_parameters", "_buffers", "_non_persistent_buffers_set"]) == []
    optimizer = torch.optim.SGD([torch.zeros(1)])
    assert list_missing(optimizer, ["_optimizer_step_pre_hooks", "_optimizer_step_post_hooks"]) == []


def test_grad_scaler_reads_the_attribute_for_loss_scaling():
    assert torch_private.HANDLES_LOSS_SCALING in inspect.unwrap(torch.amp.GradScaler.step).__code__.co_consts


def test_global_hooks_are_found():
    assert not torch_private.has_global_hooks()
    with nn.modules.module.register_module_forward_hook(print):
        assert torch_private.has_global_hooks()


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
