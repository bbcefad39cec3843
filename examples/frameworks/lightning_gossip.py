"""Classifies digits with Lightning's Trainer: `torchrun --nproc_per_node=2 SCRIPT`."""

import os

import torch
from lightning import LightningModule, Trainer
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from gossipsim.integrations.lightning import GossipStrategy


class Classifier(LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))

    def training_step(self, batch):
        x, y = batch
        return nn.functional.cross_entropy(self.layers(x), y)

    def validation_step(self, batch):
        x, y = batch
        self.log("accuracy", (self.layers(x).argmax(1) == y).float().mean(), sync_dist=True)

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), lr=0.01)


torch.manual_seed(0)
images, labels = map(torch.tensor, load_digits(return_X_y=True))
images = images.float() / 16
train_loader = DataLoader(TensorDataset(images[:1500], labels[:1500]), batch_size=32, shuffle=True)
test_loader = DataLoader(TensorDataset(images[1500:], labels[1500:]), batch_size=256)

devices = int(os.environ.get("LOCAL_WORLD_SIZE", "1"))
trainer = Trainer(max_epochs=5, devices=devices, logger=False, strategy=GossipStrategy(topology="ring"))
trainer.fit(Classifier(), train_loader, test_loader)
trainer.print(f"test accuracy {trainer.callback_metrics['accuracy']:.1%}")
