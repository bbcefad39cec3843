"""A variational autoencoder on handwritten digits."""

import sys

import torch
from sklearn.datasets import load_digits
from torch import Tensor, nn
from torch.utils.data import DataLoader

import gossipsim as gs


class VAE(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.encoder = nn.Sequential(nn.Linear(64, 48), nn.ReLU(), nn.Linear(48, 8))
        self.decoder = nn.Sequential(nn.Linear(4, 48), nn.ReLU(), nn.Linear(48, 64))

    def forward(self, images: Tensor) -> tuple[Tensor, Tensor, Tensor]:
        mean, log_variance = self.encoder(images).chunk(2, dim=1)
        return self.decoder(mean + torch.randn_like(mean) * (log_variance / 2).exp()), mean, log_variance


def step(model: VAE, images: Tensor) -> dict[str, Tensor]:
    images = images.to(device)
    logits, mean, log_variance = model(images)
    reconstruction = nn.functional.binary_cross_entropy_with_logits(logits, images, reduction="sum") / len(images)
    kl = (mean.square() + log_variance.exp() - 1 - log_variance).sum(1).mean() / 2
    return {"loss": reconstruction + kl, "reconstruction": reconstruction, "kl": kl}


torch.manual_seed(0)
device = torch.device("cuda" if torch.cuda.is_available() else "cpu")
images = torch.tensor(load_digits().data > 7, dtype=torch.float32)
loader = DataLoader(images[:1500], batch_size=32, shuffle=True)
model = VAE().to(device)
optimizer = torch.optim.Adam(model.parameters(), lr=0.01)


def loop() -> float:
    for _ in range(15):
        for batch in loader:
            optimizer.zero_grad()
            step(model, batch)["loss"].backward()
            optimizer.step()
    return step(model, images[1500:])["loss"].item()


def decentralized(nodes: int = 4) -> gs.Results:
    return gs.train(
        model,
        loader,
        test=images[1500:],
        training_step=step,
        optimizer=optimizer,
        epochs=15,
        nodes=nodes,
        device=device,
    )


if __name__ == "__main__":
    print(loop() if "--loop" in sys.argv else decentralized())
