"""Matrices that test the search for the top singular pair."""

from __future__ import annotations

import torch

GENERATOR = torch.Generator().manual_seed(1)


def gaussian(m: int, n: int) -> torch.Tensor:
    return torch.randn(m, n, generator=GENERATOR, dtype=torch.float64)


def with_values(m: int, n: int, values: torch.Tensor) -> torch.Tensor:
    left, right = torch.linalg.qr(gaussian(m, len(values)))[0], torch.linalg.qr(gaussian(n, len(values)))[0]
    return (left * values) @ right.T


RANKS = torch.arange(1, 201, dtype=torch.float64)
TWO_EQUAL = RANKS**-0.5
TWO_EQUAL[1] = TWO_EQUAL[0]
ONE_ENTRY = torch.zeros(90, 80, dtype=torch.float64)
ONE_ENTRY[7, 3] = -2
SPIKE = torch.zeros(100, 100, dtype=torch.float64)
SPIKE[0] = 1
MATRICES = {
    "Gaussian": gaussian(300, 300),
    "Gaussian, wide": gaussian(80, 900),
    "Gaussian, tall": gaussian(900, 80),
    "Gaussian, small": gaussian(64, 200),
    "positive entries": gaussian(200, 150).clamp(min=0),
    "power law": with_values(250, 200, 1 / RANKS),
    "slow power law": with_values(250, 200, RANKS**-0.1),
    "two equal top values": with_values(200, 250, TWO_EQUAL),
    "two nearly equal top values": with_values(200, 250, TWO_EQUAL * (1 - 1e-5 * (RANKS == 2))),
    "all values equal": with_values(200, 200, torch.ones(200, dtype=torch.float64)),
    "graded, 12 decades": with_values(200, 200, torch.logspace(0, -12, 200, dtype=torch.float64)),
    "evenly spaced": with_values(200, 200, 1 - RANKS / 400),
    "rank one": gaussian(300, 1) @ gaussian(1, 200),
    "rank two": gaussian(300, 2) @ gaussian(2, 200),
    "rows sum to zero": gaussian(200, 150) @ (torch.eye(150, dtype=torch.float64) - 1 / 150),
    "columns sum to zero": (torch.eye(400, dtype=torch.float64) - 1 / 400) @ gaussian(400, 300),
    "one entry": ONE_ENTRY,
    "one row": SPIKE,
    "ones": torch.ones(100, 70, dtype=torch.float64),
    "block diagonal": torch.block_diag(gaussian(70, 70), 1.02 * gaussian(70, 70)),
}
