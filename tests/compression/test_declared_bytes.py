"""The bytes that a compressor declares are checked once against its payload."""

import warnings

import pytest
import torch

from gossipsim.compression import TopK
from gossipsim.mixing.messages import Encoder
from gossipsim.world import World
from gossipsim.world.transport import SingleProcessTransport


class WithoutIndices(TopK):
    def nbytes(self, d, itemsize, shapes):
        return 2 * itemsize


@pytest.mark.parametrize(("compressor", "count"), [(TopK(k=2), 0), (WithoutIndices(k=2), 1)])
def test_forgotten_indices_get_one_warning(compressor, count):
    encoder = Encoder(World(2, SingleProcessTransport()))
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        for _ in range(2):
            encoder.encode(torch.randn(2, 9), compressor, [torch.Size([9])], [torch.Generator()] * 2)
    assert len(caught) == count
    assert all("declares 8 bytes" in str(each.message) and "has 16" in str(each.message) for each in caught)
