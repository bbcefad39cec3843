"""A user's script for torchrun and for `gossipsim replay`. Each rank prints the hash of its final state."""

import argparse
import hashlib
import json
import os
import random
import signal
import sys
import time

import numpy as np
import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import gossipsim as gs

parser = argparse.ArgumentParser()
parser.add_argument("--settings", type=json.loads, default={})
parser.add_argument("--trace", default="trace")
parser.add_argument("--workers", type=int, default=0)
parser.add_argument("--save")
parser.add_argument("--load")
parser.add_argument("--unseeded", action="store_true")
parser.add_argument("--at-step-4", default="", help="code that rank 1 runs before its fourth step")
options = parser.parse_args()

signal.signal(signal.SIGUSR1, lambda *_: None)
dist.init_process_group("gloo")
rank = int(os.environ["RANK"])
if options.unseeded:
    from own_module import generator  # a module with a state for each rank
else:
    torch.manual_seed(rank)
    np.random.seed(rank)
    random.seed(rank)
    generator = torch.Generator().manual_seed(rank)

data = torch.Generator().manual_seed(0)
samples = TensorDataset(torch.randn(96, 4, generator=data), torch.randint(3, (96,), generator=data))
workers = {"num_workers": options.workers, "multiprocessing_context": "fork"} if options.workers else {}
loader = DataLoader(samples, 8, sampler=DistributedSampler(samples), **workers)
model = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Dropout(0.3), nn.Linear(8, 3))
optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
gossip = gs.Decentralized(model, optimizer, trace=options.trace, **{"steps": 12} | options.settings)
if options.load:
    gossip.load_state_dict(torch.load(f"{options.load}{rank}.pt"))

epoch = 0
while gossip.wants_gradient():
    loader.sampler.set_epoch(epoch := epoch + 1)
    for x, y in loader:
        if not gossip.wants_gradient():
            break
        if rank == 1 and gossip.step == 3:
            exec(options.at_step_4)
        noise = np.random.rand() + random.random() + torch.rand(1, generator=generator)
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(x + 0.1 * noise), y).backward()
        time.sleep(random.SystemRandom().random() * (0.02 if rank == 0 else 0.004))
        optimizer.step()
        assert not gossip.should_stop()
    with torch.inference_mode(), gossip.mean_model():
        loss = nn.functional.cross_entropy(model.eval()(samples.tensors[0]), samples.tensors[1])
    model.train()
    gossip.log(loss=loss)

if options.save:
    torch.save(gossip.state_dict(), f"{options.save}{rank}.pt")
gossip.close()
steps = torch.tensor(gossip.step)
dist.all_reduce(steps)
digest = hashlib.sha256(b"".join(values.numpy().tobytes() for values in model.state_dict().values())).hexdigest()
sys.stdout.write(f"result {rank} {gossip.step} {steps} {gossip.bytes_sent} {digest}\n")
dist.destroy_process_group()
