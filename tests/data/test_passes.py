"""The data order tells its coming batches without changing them."""

import pytest
import torch
from torch.utils.data import DataLoader, RandomSampler, SequentialSampler, WeightedRandomSampler

from gossipsim.data.batches import Batches
from gossipsim.data.sources import Source


@pytest.mark.parametrize("size", [3, None])
def test_peek_returns_the_next_batches(size):
    batches = Batches([torch.arange(5), torch.arange(5, 12)], size, seed=1, keys=[4, 9])
    for _ in range(3):
        assert [batch.tolist() for batch in batches.peek(1, 4)] == [batches.next(1).tolist() for _ in range(4)]


@pytest.mark.parametrize(
    ("sampler", "is_fixed"),
    [
        (SequentialSampler(range(4)), True),
        (RandomSampler(range(4)), True),
        (RandomSampler(range(4), num_samples=3), False),
        (RandomSampler(range(4), replacement=True), False),
        (WeightedRandomSampler([1.0] * 4, 4), False),
    ],
)
def test_only_permutations_have_fixed_samples(sampler, is_fixed):
    assert Source(DataLoader(range(4), sampler=sampler)).has_fixed_samples == is_fixed
