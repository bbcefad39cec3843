"""An LSTM that tells lines of Python's help topics from reversed ones. The lines have different lengths."""

import sys
from pydoc_data.topics import topics

import torch
from torch import Tensor, nn
from torch.nn.utils.rnn import PackedSequence, pack_sequence
from torch.utils.data import DataLoader

import gossipsim as gs


class Reader(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.embedding, self.lstm, self.head = nn.Embedding(256, 16), nn.LSTM(16, 32), nn.Linear(32, 2)

    def forward(self, texts: PackedSequence) -> Tensor:
        _, (hidden, _) = self.lstm(texts._replace(data=self.embedding(texts.data)))
        return self.head(hidden[-1])


def collate(samples: list[tuple[str, int]]) -> tuple[PackedSequence, Tensor]:
    texts = [torch.tensor(list(text.encode())) for text, _ in samples]
    return pack_sequence(texts, enforce_sorted=False), torch.tensor([label for _, label in samples])


torch.manual_seed(0)
device = torch.device("cuda" if torch.cuda.is_available() else "cpu")
lines = [" ".join(line.split()[:3]) for line in "".join(topics.values()).splitlines() if len(line.split()) > 5]
samples = [(line[::-1] if k % 2 else line, k % 2) for k, line in enumerate(lines[:1500])]
loader = DataLoader(samples[:1200], 32, shuffle=True, collate_fn=collate, generator=torch.Generator().manual_seed(0))
val_loader = DataLoader(samples[1200:], 300, collate_fn=collate)
model = Reader().to(device)
optimizer = torch.optim.Adam(model.parameters(), lr=0.02)


def loop() -> float:
    losses: list[float] = []
    for _ in range(6):
        for texts, labels in loader:
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(texts.to(device)), labels.to(device)).backward()
            optimizer.step()
        for texts, labels in val_loader:
            losses.append(nn.functional.cross_entropy(model(texts.to(device)), labels.to(device)).item())
        if min(losses) not in losses[-2:]:
            break
    return losses[-1]


def decentralized(nodes: int = 4) -> gs.Results:
    return gs.train(
        model, loader, val=val_loader, optimizer=optimizer, epochs=6, patience=2, nodes=nodes, device=device
    )


if __name__ == "__main__":
    print(loop() if "--loop" in sys.argv else decentralized())
