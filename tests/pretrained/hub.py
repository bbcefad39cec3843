"""Real pretrained models for slow tests. A test that needs one is skipped, with the reason, if it cannot be had."""

from __future__ import annotations

from functools import cache

import pytest

from tests.skips import UNREACHABLE_MODEL

MINILM = "sentence-transformers/all-MiniLM-L6-v2"
DISTILGPT2 = "distilbert/distilgpt2"
T5_SMALL = "google-t5/t5-small"
SMOLLM2 = "HuggingFaceTB/SmolLM2-135M-Instruct"
RESNET18 = "timm/resnet18.a1_in1k"

FILES = ["config.json", "generation_config.json", "model.safetensors", "*token*.json", "vocab.*", "merges.txt"]
"""The files that transformers and timm need. Repositories also have the weights in other formats."""


def download_or_skip(name: str, *, weights: bool = True) -> str:
    """Downloads a model into the cache of Hugging Face, and returns its name. Skips the test if that fails."""
    pytest.importorskip("huggingface_hub")
    if reason := _try_download(name, weights):
        pytest.skip(f"{UNREACHABLE_MODEL} {name}: {reason}")
    return name


@cache
def _try_download(name: str, weights: bool) -> str | None:
    """Why a model cannot be downloaded, or None."""
    import httpx2
    from huggingface_hub import snapshot_download

    try:
        snapshot_download(name, allow_patterns=FILES, ignore_patterns=["*/*"] if weights else ["*/*", "*.safetensors"])
    except (OSError, httpx2.HTTPError) as error:
        return f"{type(error).__name__}: {str(error).partition(chr(10))[0]}"
    return None
