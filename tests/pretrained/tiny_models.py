"""Tiny models of transformers with random weights, a tokenizer for them, and texts. Nothing is downloaded."""

from __future__ import annotations

import random
from typing import Any

import torch

WORDS = ["red", "green", "blue", "cat", "dog", "bird", "runs", "sleeps", "sings", "here", "there", "now"]
SPECIAL = {
    "pad_token": "[PAD]",
    "unk_token": "[UNK]",
    "cls_token": "[CLS]",
    "eos_token": "[END]",
    "mask_token": "[MASK]",
}
VOCABULARY = [*SPECIAL.values(), *WORDS, "##s"]
TOPICS = ("sport", "art", "news")


def build_tokenizer(*, marks_ends: bool = True) -> Any:
    """Like that of BERT, or without `marks_ends` like that of GPT-2, which adds no tokens and cannot pad."""
    import transformers
    from tokenizers import Tokenizer, models, pre_tokenizers, processors

    backend = Tokenizer(models.WordPiece({word: k for k, word in enumerate(VOCABULARY)}, unk_token="[UNK]"))
    backend.pre_tokenizer = pre_tokenizers.Whitespace()
    if not marks_ends:
        return transformers.PreTrainedTokenizerFast(tokenizer_object=backend, eos_token="[END]")
    ends = [("[CLS]", 2), ("[END]", 3)]
    backend.post_processor = processors.TemplateProcessing("[CLS] $A [END]", "[CLS] $A [END] $B:1 [END]:1", ends)
    names = ["input_ids", "token_type_ids", "attention_mask"]
    return transformers.PreTrainedTokenizerFast(tokenizer_object=backend, model_input_names=names, **SPECIAL)


def build_bert(head: str = "ForSequenceClassification", **settings: Any) -> Any:
    import transformers

    torch.manual_seed(0)
    sizes = {"hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1, "intermediate_size": 8}
    usual = {"vocab_size": len(VOCABULARY), "max_position_embeddings": 32, "num_labels": 3, "initializer_range": 0.5}
    return getattr(transformers, f"Bert{head}")(transformers.BertConfig(**sizes | usual | settings))


def build_gpt(head: str = "LMHeadModel", **settings: Any) -> Any:
    import transformers

    torch.manual_seed(0)
    sizes = {"vocab_size": len(VOCABULARY), "n_embd": 8, "n_layer": 1, "n_head": 1, "n_positions": 32}
    usual = {"bos_token_id": 3, "eos_token_id": 3, "num_labels": 3, "initializer_range": 0.5}
    return getattr(transformers, f"GPT2{head}")(transformers.GPT2Config(**sizes | usual | settings))


def build_t5(**settings: Any) -> Any:
    import transformers

    torch.manual_seed(0)
    sizes = {"d_model": 8, "d_kv": 4, "d_ff": 8, "num_layers": 1, "num_heads": 1}
    config = transformers.T5Config(decoder_start_token_id=0, **sizes | {"vocab_size": len(VOCABULARY)} | settings)
    return transformers.T5ForConditionalGeneration(config)


def draw_texts(count: int = 10, seed: int = 0) -> list[str]:
    """Texts of 2 to 8 words."""
    stream = random.Random(seed)
    return [" ".join(stream.choices(WORDS, k=stream.randint(2, 8))) for _ in range(count)]


def draw_labeled_texts(count: int = 10) -> list[dict[str, Any]]:
    return [{"text": text, "label": TOPICS[k % 3]} for k, text in enumerate(draw_texts(count))]


def draw_prompts(count: int = 10) -> list[dict[str, Any]]:
    return [{"prompt": a, "completion": b} for a, b in zip(draw_texts(count), draw_texts(count, 1), strict=True)]


@torch.no_grad()
def measure_one_by_one(model: Any, samples: list[dict[str, Any]], *, shifts: bool = False) -> tuple[float, float]:
    """The model's own loss and its accuracy over all labels, from tokenized samples without any padding."""
    loss = hits = count = 0.0
    for sample in samples:
        batch = {name: torch.as_tensor(values)[None] for name, values in sample.items()}
        output, labels = model.eval()(**batch), batch["labels"]
        predicted = output.logits.argmax(-1)
        predicted, labels = (predicted[:, :-1], labels[:, 1:]) if shifts else (predicted, labels)
        if scored := int((labels != -100).sum()):
            loss, hits, count = (
                loss + scored * float(output.loss),
                hits + int((predicted == labels).sum()),
                count + scored,
            )
    return loss / count, hits / count
