"""A CNN on MNIST with random transforms."""

import os
import sys

import torch
from torch import nn
from torch.utils.data import DataLoader
from torchvision import datasets, transforms

import gossipsim as gs

torch.manual_seed(0)
device = torch.device("cuda" if torch.cuda.is_available() else "cpu")
root = os.environ.get("GOSSIPSIM_DATA", "data")
augmented = transforms.Compose([transforms.RandomCrop(28, padding=2), transforms.ToTensor()])
train_loader = DataLoader(datasets.MNIST(root, transform=augmented, download=True), batch_size=32, shuffle=True)
test_loader = DataLoader(datasets.MNIST(root, train=False, transform=transforms.ToTensor()), batch_size=500)

features = nn.Sequential(nn.Conv2d(1, 8, 5, stride=2), nn.ReLU(), nn.Conv2d(8, 32, 5), nn.ReLU(), nn.MaxPool2d(2))
model = nn.Sequential(features, nn.Flatten(), nn.Dropout(0.1), nn.Linear(512, 10)).to(device)
optimizer = torch.optim.Adam(model.parameters(), lr=0.005)
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, step_size=1, gamma=0.3)


def loop() -> float:
    for _ in range(2):
        for images, labels in train_loader:
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(images.to(device)), labels.to(device)).backward()
            optimizer.step()
        scheduler.step()
    model.eval()
    hits = [model(images.to(device)).argmax(1) == labels.to(device) for images, labels in test_loader]
    return torch.cat(hits).float().mean().item()


def decentralized(nodes: int = 4) -> gs.Results:
    return gs.train(
        model,
        train_loader,
        test=test_loader,
        optimizer=optimizer,
        schedule=scheduler,
        epochs=2,
        nodes=nodes,
        device=device,
    )


if __name__ == "__main__":
    print(loop() if "--loop" in sys.argv else decentralized())
