"""Payloads as bytes: they have the size that is reported, and decode to the sender's row."""

from dataclasses import replace
from types import SimpleNamespace

import pytest
import torch

import gossipsim as gs
from gossipsim.compression import QSGD, Identity, LowRank, RandK, Sign, TopK, compress
from gossipsim.compression.wire_format import has_fixed_payload
from gossipsim.mixing.messages import Encoder

SHAPES = [torch.Size([9, 7]), torch.Size([9]), torch.Size([4, 3, 3])]
COMPRESSORS = [Identity(), TopK(k=5), RandK(k=7, common=True), Sign(), QSGD(3, 16), QSGD(1000), LowRank(2)]


class Threshold(TopK):
    """The size of its payload depends on the row."""

    def encode(self, row, shapes, stream):
        indices = (row.abs() >= 1).nonzero().squeeze(1)
        return row[indices], indices


def encode(compressor, dtype=torch.float32, encoder=None):
    X = torch.randn(3, 108, dtype=dtype, generator=torch.Generator().manual_seed(0))
    encoder = encoder or connect_encoder()
    return X, encoder.encode(X, compressor, SHAPES, [torch.Generator().manual_seed(k) for k in range(3)])


def connect_encoder():
    return Encoder(SimpleNamespace(rank=0, transport=SimpleNamespace(uses_network=True)))


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
@pytest.mark.parametrize("compressor", COMPRESSORS, ids=lambda compressor: type(compressor).__name__)
def test_payload_has_the_reported_size_and_decodes_to_the_row(compressor, dtype):
    X, message = encode(compressor, dtype)
    assert message.payloads.data.shape == (3, message.nbytes)
    for k, data in enumerate(message.payloads.data):
        expected = compress(X[k], compressor, SHAPES, torch.Generator().manual_seed(k))
        assert torch.equal(message.payloads.decode(data), expected)


def test_compressor_without_a_fixed_payload_warns_once_and_sends_rows():
    encoder = connect_encoder()
    with pytest.warns(gs.ExperimentWarning, match="Threshold does not declare fixed_payload") as caught:
        messages = [encode(Threshold(k=100), encoder=encoder)[1] for _ in range(2)]
    assert len(caught) == 1
    assert [message.payloads for message in messages] == [None, None]


def test_compressor_with_slots_may_answer_any_name():
    class Slotted:
        __slots__ = ()
        fixed_payload = True

        def __getattr__(self, name):
            return None

    assert has_fixed_payload(Slotted())


def test_false_declaration_of_a_fixed_payload_is_an_error():
    class Declared(Threshold):
        fixed_payload = True

    with pytest.raises(ValueError, match="Declared declares fixed_payload, but"):
        encode(Declared(k=1))


def test_changed_rows_travel_instead_of_their_payloads():
    _, message = encode(TopK(k=5))
    assert replace(message, rows=2 * message.rows).payloads is None
    assert message.clone().payloads is not None
    message.rows.mul_(2)
    assert message.payloads is None
