"""The error for models that do not fit into memory."""

import pytest
import torch

from gossipsim.nodes.hosted import _allocate_models


def test_error_has_the_size_and_the_remedies():
    with pytest.raises(RuntimeError, match=r"need 400,000,000\.0 GB.*fewer nodes.*torchrun"):
        _allocate_models(10**6, 10**11, torch.float32, torch.device("cpu"))
