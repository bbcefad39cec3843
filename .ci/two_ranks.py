"""Two ranks of `gossipsim.Decentralized` under torchrun, which must equal DDP. It uses the private parts of torch."""

import torch
import torch.distributed as dist
from torch import nn

import gossipsim as gs


def train(*, with_gossip: bool) -> torch.Tensor:
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(5, 4), nn.Tanh(), nn.Linear(4, 1))
    optimizers = [torch.optim.SGD(layer.parameters(), lr=0.1) for layer in model[::2]]
    gossip = gs.Decentralized(model, optimizers, "AllReduce") if with_gossip else None
    called = (
        torch.compile(model, fullgraph=True, backend="eager") if gossip else nn.parallel.DistributedDataParallel(model)
    )
    model.load_state_dict({name: values / 2 for name, values in model.state_dict().items()})
    torch.manual_seed(dist.get_rank())
    for inputs in torch.randn(3, 8, 5):
        model.zero_grad()
        called(inputs).square().mean().backward()
        for optimizer in optimizers:
            optimizer.step()
    if gossip:
        gossip.close(mean=True)
    return nn.utils.parameters_to_vector(model.parameters())


dist.init_process_group("gloo")
torch.testing.assert_close(train(with_gossip=True), train(with_gossip=False))
dist.destroy_process_group()
