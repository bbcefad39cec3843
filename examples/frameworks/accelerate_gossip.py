"""Classifies digits with Accelerate: `torchrun --nproc_per_node=2 SCRIPT`."""

import torch
from accelerate import Accelerator
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from gossipsim.integrations.accelerate import prepare

torch.manual_seed(0)
images, labels = map(torch.tensor, load_digits(return_X_y=True))
images = images.float() / 16
loader = DataLoader(TensorDataset(images[:1500], labels[:1500]), batch_size=32, shuffle=True)
model = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)

accelerator = Accelerator(cpu=not torch.cuda.is_available())
gossip, model, optimizer, loader = prepare(accelerator, model, optimizer, loader, topology="ring")
for _ in range(5):
    for x, y in loader:
        optimizer.zero_grad()
        accelerator.backward(nn.functional.cross_entropy(model(x), y))
        optimizer.step()
    accelerator.save_state("checkpoint")

with gossip.mean_model(), torch.no_grad():
    predictions = model(images[1500:].to(accelerator.device)).argmax(1).cpu()
accelerator.print(f"test accuracy {(predictions == labels[1500:]).float().mean():.1%}")
accelerator.end_training()
