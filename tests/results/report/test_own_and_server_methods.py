"""The protocol and the tables show neither the key of an object nor the rounding of a server's mean."""

import pytest
import torch

import gossipsim as gs


class Lazy:
    def init(self, nodes, mix):
        pass

    def round(self, nodes, mix):
        nodes.descend()
        nodes.X[:] = (nodes.X + mix(nodes.X)) / 2


@pytest.mark.slow
def test_protocol_names_a_class_and_equal_models_have_no_consensus_error(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    data = torch.randn(56, 4, generator=torch.Generator().manual_seed(0)), torch.arange(56) % 2
    methods = gs.sweep(ours={"strategy": Lazy()}, server={"strategy": "FedAvg"})
    options = {"nodes": 7, "steps": 4, "batch_size": 4, "engine": "loop", "seeds": [0, 1]}
    results = gs.train(lambda: torch.nn.Linear(4, 2), data, method=methods, **options)
    assert "ours ran with Lazy; server ran with FedAvg." in results.protocol()
    assert 0 < results.runs[-1].last["consensus"] < 1e-12
    ours, server = (line.split() for line in str(results).splitlines() if line.startswith(("ours", "server")))
    assert "0.0000" in server
    assert "0.0000" not in ours
