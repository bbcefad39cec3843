"""Partitions by label and size: disjoint, complete, seeded; sizes; what happens to empty shards."""

import math

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from gossipsim.data import IID, ClassesPerNode, Dirichlet, QuantitySkew, Shards, Sorted, class_histogram, skews
from gossipsim.data.partition import total_variation
from gossipsim.utils.streams import generator

PARTITIONS = [
    IID(),
    Shards(),
    Shards(shards_per_node=1),
    Sorted(),
    Dirichlet(1.0, min_samples=1),
    Dirichlet(0.3, by="node"),
    Dirichlet(0.001, by="node"),
    QuantitySkew(1.0, min_samples=1),
]
UNEQUAL = [Shards(), Dirichlet(1.0, min_samples=1), QuantitySkew(1.0, min_samples=1)]
WITHOUT_SEED = [Shards(shards_per_node=1), Sorted()]


def stream(seed: int = 0) -> torch.Generator:
    return generator(seed, None, "partition")


@pytest.mark.parametrize("partition", PARTITIONS, ids=repr)
@settings(max_examples=20, deadline=None)
@given(samples=st.integers(40, 300), classes=st.integers(1, 7), nodes=st.integers(1, 10), seed=st.integers(0, 9))
def test_every_sample_has_one_owner_determined_by_the_seed(partition, samples, classes, nodes, seed):
    labels = torch.randint(0, classes, (samples,), generator=torch.Generator().manual_seed(seed))
    shards = partition(labels, nodes, stream(seed))
    assert len(shards) == nodes
    assert min(len(shard) for shard in shards) >= 1
    assert all(shard.dtype == torch.int64 and shard.equal(shard.sort().values) for shard in shards)
    assert torch.cat(shards).sort().values.equal(torch.arange(samples))
    again = partition(labels, nodes, stream(seed))
    assert all(a.equal(b) for a, b in zip(shards, again, strict=True))
    if partition not in UNEQUAL:
        assert max(map(len, shards)) - min(map(len, shards)) <= 1


@pytest.mark.parametrize("partition", [*PARTITIONS, ClassesPerNode(2), ClassesPerNode(5)], ids=repr)
def test_one_node_owns_everything_in_order(partition):
    labels = torch.arange(30) % 3
    assert partition(labels, 1, stream())[0].equal(torch.arange(30))


@pytest.mark.parametrize("partition", [*(p for p in PARTITIONS if p not in WITHOUT_SEED), ClassesPerNode()], ids=repr)
def test_different_seeds_give_different_shards(partition):
    labels = torch.arange(400) % 5
    first, second = (partition(labels, 4, stream(seed)) for seed in (0, 1))
    assert not all(a.equal(b) for a, b in zip(first, second, strict=True))


def test_smaller_alpha_is_more_heterogeneous():
    labels = torch.arange(2000) % 10

    def heterogeneity(partition):
        shards = partition(labels, 8, stream())
        return float(total_variation(class_histogram(labels, shards, 10)).mean())

    for by in ("class", "node"):
        ordered = [heterogeneity(Dirichlet(alpha, by=by, min_samples=1)) for alpha in (100, 1, 0.05)]
        assert ordered == sorted(ordered)
        assert ordered[0] < 0.15
        assert ordered[2] > 0.5
    assert heterogeneity(IID()) < 0.1


def test_shards_hold_few_classes():
    labels = torch.arange(1000) % 10
    histogram = class_histogram(labels, Shards(2)(labels, 10, stream()), 10)
    assert int((histogram > 0).sum(dim=1).max()) <= 2
    assert histogram.sum() == 1000


def test_sorted_is_contiguous_in_the_labels():
    labels = torch.tensor([2, 0, 1, 0, 2, 1, 1])
    assert [shard.tolist() for shard in Sorted()(labels, 3, stream())] == [[1, 2, 3], [5, 6], [0, 4]]
    values = torch.tensor([0.3, -1.0, 7.5, 0.2])
    assert [shard.tolist() for shard in Sorted()(values, 2, stream())] == [[1, 3], [0, 2]]


@pytest.mark.slow
@settings(max_examples=60, deadline=None)
@given(
    supply=st.lists(st.integers(1, 30), min_size=1, max_size=7),
    nodes=st.integers(2, 12),
    each=st.integers(1, 8),
    seed=st.integers(0, 9),
)
def test_classes_per_node_gives_k_classes_or_a_clear_error(supply, nodes, each, seed):
    labels = torch.repeat_interleave(torch.arange(len(supply)), torch.tensor(supply))
    labels = labels[torch.randperm(len(labels), generator=torch.Generator().manual_seed(seed))]
    partition = ClassesPerNode(each)
    if each > len(supply) or each * nodes < len(supply):
        with pytest.raises(ValueError, match=r"^classes_per_node"):
            partition(labels, nodes, stream(seed))
        return
    most_owners = math.ceil(nodes * each / len(supply))
    if min(supply) < most_owners:
        try:
            shards = partition(labels, nodes, stream(seed))
        except ValueError as error:
            assert "owners" in str(error)  # noqa: PT017
            return
    else:
        shards = partition(labels, nodes, stream(seed))
    assert torch.cat(shards).sort().values.equal(torch.arange(len(labels)))
    assert all(a.equal(b) for a, b in zip(shards, partition(labels, nodes, stream(seed)), strict=True))
    counts = class_histogram(labels, shards, len(supply)).numpy()
    owners = (counts > 0).sum(axis=0)
    assert ((counts > 0).sum(axis=1) == each).all()
    assert owners.min() >= 1
    assert owners.max() - owners.min() <= 1
    for c in range(len(supply)):
        shares = counts[:, c][counts[:, c] > 0]
        assert shares.max() - shares.min() <= 1


def test_classes_per_node_error_suggests_a_fix():
    labels = torch.arange(100) % 10
    with pytest.raises(ValueError, match="set it to at least 4, or use at least 5 nodes"):
        ClassesPerNode(2)(labels, 3, stream())
    with pytest.raises(ValueError, match="at most 10, the classes of the training set, got 11"):
        ClassesPerNode(11)(labels, 3, stream())
    with pytest.raises(ValueError, match="class 7 has 1 training samples for 2 owners"):
        ClassesPerNode(1)(torch.tensor([0, 0, 0, 7]), 4, stream())
    shards = ClassesPerNode(1)(torch.arange(12), 12, stream())
    assert [len(shard) for shard in shards] == [1] * 12


def test_every_pair_of_classes_occurs():
    """The draw is not one of disjoint blocks of classes."""
    labels = torch.arange(80) % 4
    pairs = {
        tuple(np.flatnonzero(row))
        for seed in range(30)
        for row in class_histogram(labels, ClassesPerNode(2)(labels, 4, stream(seed)), 4).numpy()
    }
    assert pairs == {(a, b) for a in range(4) for b in range(a + 1, 4)}


def test_quantity_skew_changes_sizes_and_not_classes():
    labels = torch.arange(20_000) % 10
    spread = {}
    for alpha in (0.5, 5.0, 500.0):
        shards = QuantitySkew(alpha, min_samples=100)(labels, 8, stream())
        spread[alpha] = max(map(len, shards)) / min(map(len, shards))
        assert float(total_variation(class_histogram(labels, shards, 10)).max()) < 0.15
    assert spread[0.5] > 10 > spread[5.0] > 1.5
    assert spread[500.0] < 1.2
    assert QuantitySkew(1.0).homogeneous
    assert IID().homogeneous
    assert not any(hasattr(partition, "homogeneous") for partition in (Sorted(), ClassesPerNode(), Dirichlet(1.0)))


@pytest.mark.slow
def test_quantity_skew_has_the_moments_of_the_dirichlet_distribution():
    """A node's share has mean 1/n and variance (n - 1) / (n^2 (n alpha + 1))."""
    alpha, nodes, labels = 2.0, 5, torch.zeros(10_000)
    shares = np.array([[len(s) for s in QuantitySkew(alpha)(labels, nodes, stream(k))] for k in range(400)]) / 10_000
    assert shares.mean(axis=0) == pytest.approx(np.full(nodes, 1 / nodes), abs=4 * 0.12 / 20)
    variance = (nodes - 1) / nodes**2 / (nodes * alpha + 1)
    assert shares.var(axis=0).mean() == pytest.approx(variance, rel=0.1)


def test_partitions_with_continuous_targets():
    values = torch.linspace(-1, 1, 20) ** 3
    for partition in (Dirichlet(1.0, min_samples=1), ClassesPerNode()):
        with pytest.raises(ValueError, match=r"partitions by class, .* not integers: use gossipsim.data.Sorted"):
            partition(values, 2, stream())
    for partition in (IID(), Shards(), Sorted(), QuantitySkew(1.0, min_samples=1)):
        assert torch.cat(partition(values, 2, stream())).sort().values.equal(torch.arange(20))
    signs = torch.tensor([-1.0, 1.0] * 10)
    assert len(ClassesPerNode(1)(signs, 2, stream())) == 2


def test_partitions_with_several_targets_per_sample():
    labels = torch.zeros(20, 3, dtype=torch.int64)
    for partition in (Dirichlet(1.0), ClassesPerNode(), Shards(), Sorted()):
        with pytest.raises(ValueError, match=r"one target per sample, .* \(3,\): use gossipsim.data.IID"):
            partition(labels, 2, stream())
    assert [len(shard) for shard in IID()(labels, 2, stream())] == [10, 10]
    assert sum(len(shard) for shard in QuantitySkew(1.0, min_samples=1)(labels, 2, stream())) == 20


@pytest.mark.parametrize(
    "partition", [*(p for p in PARTITIONS if p not in UNEQUAL), ClassesPerNode(1), QuantitySkew(9.0)], ids=repr
)
@settings(max_examples=15, deadline=None)
@given(nodes=st.integers(2, 12), seed=st.integers(0, 9))
def test_every_node_gets_a_sample_or_partition_raises(partition, nodes, seed):
    labels = torch.randint(0, 3, (nodes,), generator=torch.Generator().manual_seed(seed))
    try:
        shards = partition(labels, nodes, stream(seed))
    except ValueError as error:
        assert any(word in str(error) for word in ("no training samples", "owner"))  # noqa: PT017
    else:
        assert sorted(shard.item() for shard in shards) == list(range(nodes))


def test_empty_shard_error_names_the_node_and_a_fix():
    labels = torch.arange(100) % 10
    with pytest.raises(ValueError, match=r"node \d+ has no training samples .*alpha=0.01.* min_samples=1"):
        Dirichlet(0.01)(labels, 8, stream())
    shards = Dirichlet(0.01, min_samples=2)(labels, 4, stream())
    assert min(len(shard) for shard in shards) >= 2
    with pytest.raises(ValueError, match="node 3 has no training samples"):
        IID()(torch.zeros(3), 5, stream())


def test_unreachable_min_samples_is_rejected(monkeypatch):
    labels = torch.arange(100) % 2
    with pytest.raises(ValueError, match=r"by 1000 nodes in 100 draws"):  # hopeless: no need to try on
        Dirichlet(0.1, min_samples=30)(torch.arange(40_000) % 2, 1000, stream())
    monkeypatch.setattr(skews, "_MAX_DRAWS", 100)
    with pytest.raises(ValueError, match="60 is more than 100 training samples"):
        Dirichlet(1.0, min_samples=60)(labels, 2, stream())
    with pytest.raises(ValueError, match=r'min_samples=9 was not reached by 10 nodes .* nodes, or by="node"$'):
        Dirichlet(0.001, min_samples=9)(labels, 10, stream())
    with pytest.raises(ValueError, match=r"min_samples=9 was not reached by 10 nodes .*raise alpha, use fewer nodes$"):
        QuantitySkew(0.001, min_samples=9)(labels, 10, stream())
    with pytest.raises(ValueError, match=r"node \d has no training samples .* set min_samples=1"):
        QuantitySkew(0.001)(labels, 10, stream())


@pytest.mark.parametrize("alpha", [1e-6, 1e-3, 1e3, 1e6])
def test_partitions_support_extreme_alpha(alpha):
    labels = torch.arange(200) % 4
    shards = Dirichlet(alpha, by="node")(labels, 7, stream())
    assert torch.cat(shards).sort().values.equal(torch.arange(200))


@pytest.mark.parametrize(
    ("build", "field"),
    [
        (lambda: Dirichlet(0.0), "alpha"),
        (lambda: Dirichlet(float("nan")), "alpha"),
        (lambda: Dirichlet(float("inf")), "alpha"),
        (lambda: Dirichlet(1.0, by="label"), "by"),
        (lambda: Dirichlet(1.0, min_samples=0), "min_samples"),
        (lambda: Shards(0), "shards_per_node"),
        (lambda: QuantitySkew(-1.0), "alpha"),
        (lambda: QuantitySkew(1.0, min_samples=0), "min_samples"),
        (lambda: ClassesPerNode(0), "classes_per_node"),
    ],
)
def test_partitions_reject_parameters_out_of_range(build, field):
    with pytest.raises(ValueError, match=f"^{field}: "):
        build()


def test_total_variation_by_hand():
    histogram = torch.tensor([[4, 0, 0], [0, 2, 2]])
    assert total_variation(histogram).tolist() == pytest.approx([0.5, 0.5])
    unequal = torch.tensor([[6, 0], [0, 2]])  # of all samples, 3/4 are of the first class
    assert total_variation(unequal).tolist() == pytest.approx([0.25, 0.75])
