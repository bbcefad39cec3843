"""An edit of a built-in optimizer or oracle takes effect, and unedited code keeps its faster copies."""

import functools
import sys
import warnings
from pathlib import Path

import pytest
import torch

import gossipsim as gs
from gossipsim.engines import digests, edits
from gossipsim.engines.fast.frank_wolfe import has_frank_wolfe_kernels, warn_edited_step
from gossipsim.engines.fast.steps import HAS_FUSED_ROUNDING
from gossipsim.nodes.oracles import Oracles
from gossipsim.optim import StochasticFrankWolfe, stochastic_frank_wolfe
from gossipsim.optim.constraints import L2, Box, Linf, norms
from gossipsim.optim.constraints.base import VectorSet
from gossipsim.spec.introspection.bytecode import walk_code
from tests.engines import renew_digests
from tests.engines.frank_wolfe_nodes import OPTIONS, SETS, assert_same_bits, build_nodes, build_plain_nodes


def build_optimizer():
    return StochasticFrankWolfe([torch.zeros(3), torch.zeros(())], L2(1.0))


def test_unedited_code_keeps_its_copies():
    """If this fails, make your change in the copy too. Then run `python -m tests.engines.renew_digests`."""
    for module, entries in renew_digests.list_entries().items():
        text = Path(module.__file__).read_text()
        assert renew_digests.renew(text, entries) == (text, [])
    assert has_frank_wolfe_kernels(build_optimizer()) == HAS_FUSED_ROUNDING


def test_renewal_replaces_only_the_outdated_digest(monkeypatch):
    text = Path(edits.__file__).read_text()
    monkeypatch.setattr(L2, "project", Box.project)  # other sets keep the old digest
    renewed, methods = renew_digests.renew(text, renew_digests.list_entries()[edits])
    tables = {}
    exec(renewed, tables)
    old = edits.STACKED_PROJECTIONS
    assert methods == ["L2.project"]
    assert tables["STACKED_PROJECTIONS"] == old | {L2: old[L2] | old[Box]}


def record_calls(nodes):
    """The functions of gossipsim.optim that a step calls."""
    called = set()

    def record(frame, event, _):
        if event == "call" and frame.f_globals.get("__name__", "").startswith("gossipsim.optim."):
            called.add(frame.f_code)

    previous = sys.getprofile()
    sys.setprofile(record)
    try:
        nodes.descend()
    finally:
        sys.setprofile(previous)
    return {code for code in called if "<" not in code.co_qualname + code.co_filename}  # nested or generated


@pytest.mark.parametrize(
    ("constraint", "options"), [("l2", "gradient"), ("l1", "open loop"), ("linf", "diameter"), ("polytope", "diameter")]
)
def test_each_function_that_the_kernels_skip_has_a_digest(constraint, options, monkeypatch):
    arguments = SETS[constraint], OPTIONS[options]
    nodes = build_nodes(*arguments)
    skipped = record_calls(build_plain_nodes(monkeypatch, *arguments)) - record_calls(nodes)
    assert bool(skipped) == HAS_FUSED_ROUNDING
    hash_source = digests._hash_source
    monkeypatch.setattr(digests, "_hash_source", lambda code: skipped.discard(code) or hash_source(code))
    assert edits.find_edited_step(nodes.engine.optimizers[0]) is None
    assert {code.co_name for code in skipped} <= {"needs_closure"}  # which the selection of the engine reads


def load_edited_oracle(old, new, file, monkeypatch):
    """Gives L2 the oracle from an edited copy of its module, as IPython's autoreload would."""
    text = Path(norms.__file__).read_text()
    assert old in text
    file.write_text(text.replace(old, new))
    functions = {code.co_qualname: code for code in walk_code(compile(file.read_text(), str(file), "exec"))}
    monkeypatch.setattr(L2._find_vertex, "__code__", functions["L2._find_vertex"])
    digests._hash_source.cache_clear()


LINE = "norms = stable_norm(g, 1)"


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        (LINE, f"breakpoint(); {LINE}", "L2._find_vertex"),
        ("1e-30 < norm", "1e-20 < norm", "L2._find_vertex"),
        (LINE, f'"""A docstring."""\n\n# a comment\n        {LINE}', None),
        ("return stable_norm(x)", "return (\n2 * stable_norm(x))", None),
    ],
    ids=["breakpoint", "number", "comments", "other function"],
)
def test_only_the_code_of_a_copied_function_counts(old, new, expected, tmp_path, monkeypatch):
    load_edited_oracle(old, new, tmp_path / "norms.py", monkeypatch)
    assert edits.find_edited_step(build_optimizer()) == expected


def test_running_edit_counts_after_its_file_is_restored(tmp_path, monkeypatch):
    load_edited_oracle(LINE, f"{LINE} * 2", tmp_path / "norms.py", monkeypatch)
    (tmp_path / "norms.py").write_text(Path(norms.__file__).read_text())
    assert edits.find_edited_step(build_optimizer()) == "L2._find_vertex"


def test_edits_of_other_sets_and_projections_keep_the_kernels(monkeypatch):
    monkeypatch.setattr(Linf, "_find_vertex", None)
    monkeypatch.setattr(L2, "_find_nearest", None)
    assert edits.find_edited_step(build_optimizer()) is None
    assert edits.find_edited_oracle(build_optimizer()) is None


@pytest.mark.parametrize(
    ("owner", "name"),
    [
        (StochasticFrankWolfe, "_update"),
        (stochastic_frank_wolfe, "rescale_lr"),
        (L2, "_find_vertex"),
        (norms, "stable_norm"),
        (VectorSet, "lmo"),
    ],
)
def test_wrapped_function_is_called_and_gradients_stay_compiled(owner, name, monkeypatch):
    unedited = build_nodes(L2(2.3), {})
    unedited.descend()
    original = getattr(owner, name)
    calls = []

    @functools.wraps(original)
    def wrapper(*arguments):
        calls.append(name)
        return original(*arguments)

    monkeypatch.setattr(owner, name, wrapper)
    nodes = build_nodes(L2(2.3), {})
    calls.clear()
    nodes.descend()
    assert calls
    assert len(list(warn_edited_step(build_optimizer()))) == HAS_FUSED_ROUNDING
    assert nodes.engine_choice.startswith("fast: compiled layers")
    assert_same_bits(nodes.X, unedited.X)


def train(optimizer, **options):
    """The parameters after two steps, and the warnings about edits."""
    inputs = torch.randn(32, 5, generator=torch.Generator().manual_seed(0))
    data = inputs, (inputs[:, 0] > 0).long()
    with warnings.catch_warnings(record=True, action="always") as caught:
        results = gs.train(gs.models.MLP, data, optimizer=optimizer, nodes=2, steps=2, new=True, **options)
    parameters = torch.nn.utils.parameters_to_vector(results.model().parameters())
    return parameters, [str(warning.message) for warning in caught if "was edited" in str(warning.message)]


@pytest.mark.slow
def test_one_warning_names_the_edited_method(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    optimizer = functools.partial(StochasticFrankWolfe, constraint=L2(1.0), lr=1, rescale=None)
    assert train(optimizer)[1] == []
    monkeypatch.setattr(L2, "_find_vertex", lambda self, g, shape: 0 * g)
    parameters, messages = train(optimizer)
    assert not parameters.any()
    assert ["L2._find_vertex" in message for message in messages] == [True] * HAS_FUSED_ROUNDING
    assert train(optimizer, engine="loop")[1] == []


@pytest.mark.slow
def test_edited_projection_of_one_row_takes_effect(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(Box, "project", lambda self, x: torch.full_like(x, 0.25))
    parameters, _ = train(functools.partial(gs.optim.ProjectedSGD, constraint=Box(-1, 1), lr=0.1))
    assert (parameters == 0.25).all()


def test_edited_oracle_counts_even_if_its_set_does_not_constrain(monkeypatch):
    optimizer = gs.optim.UnconstrainedScion([torch.zeros(3)], L2(1.0))
    monkeypatch.setattr(VectorSet, "lmo", lambda self, g: -g)
    assert edits.find_edited_oracle(optimizer) == "L2.lmo"


def test_strategies_call_a_replaced_oracle(monkeypatch):
    monkeypatch.setattr(gs.optim.constraints.L1, "lmo", lambda self, g: -2 * g)
    model = torch.nn.Linear(3, 1, bias=False)
    optimizer = gs.optim.FrankWolfe(model.parameters(), constraint=gs.optim.constraints.L1(10.0))
    G = torch.arange(6.0).view(2, 3)
    assert torch.equal(Oracles(None, model, optimizer).lmo(G), -2 * G)
