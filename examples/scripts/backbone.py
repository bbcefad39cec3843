"""A frozen backbone, and two further layers with different learning rates."""

import sys

import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import gossipsim as gs

torch.manual_seed(0)
device = torch.device("cuda" if torch.cuda.is_available() else "cpu")
images, labels = map(torch.tensor, load_digits(return_X_y=True))
images = images.float().view(-1, 1, 8, 8) / 16
data = TensorDataset(images[:1500], labels[:1500])
loader = DataLoader(data, batch_size=32, shuffle=True, generator=torch.Generator().manual_seed(0))
test = images[1500:], labels[1500:]

backbone = nn.Sequential(nn.Conv2d(1, 16, 3), nn.BatchNorm2d(16), nn.ReLU(), nn.Flatten())  # load your weights here
neck, head = nn.Linear(576, 64), nn.Linear(64, 10)
model = nn.Sequential(backbone.requires_grad_(False).eval(), neck, nn.ReLU(), head).to(device)
optimizer = torch.optim.AdamW([{"params": neck.parameters(), "lr": 0.003}, {"params": head.parameters(), "lr": 0.02}])
scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, start_factor=0.1, total_iters=10)


def loop() -> float:
    for _ in range(8):
        for x, y in loader:
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(x.to(device)), y.to(device)).backward()
            optimizer.step()
            scheduler.step()
    return nn.functional.cross_entropy(model(test[0].to(device)), test[1].to(device)).item()


def decentralized(nodes: int = 4) -> gs.Results:
    return gs.train(
        model,
        loader,
        test=test,
        optimizer=optimizer,
        schedule=scheduler,
        schedule_every="step",
        epochs=8,
        nodes=nodes,
        device=device,
    )


if __name__ == "__main__":
    print(loop() if "--loop" in sys.argv else decentralized())
