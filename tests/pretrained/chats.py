"""Chat templates, a tokenizer of bytes, and a short run with them."""

from __future__ import annotations

from typing import Any

from torch import nn

from gossipsim.spec.built import skip_noting
from gossipsim.tasks import DatasetTask

PROMPT = "{% if add_generation_prompt %}[assistant]{% endif %}"


def build_template(turn: str) -> str:
    return "<s>{% for m in messages %}[{{ m.role }}]" + turn + "{% endfor %}" + PROMPT


def build_byte_tokenizer(turn: str = "{{ m.content }}<eot>") -> Any:
    """One token per byte. It adds a start token, and its chats end their turns with another token than texts."""
    import transformers
    from tokenizers import Tokenizer, decoders, models, pre_tokenizers, processors

    special = ["<pad>", "<s>", "</s>", "<eot>", "<last>"]
    symbols = [*special, *sorted(pre_tokenizers.ByteLevel.alphabet())]
    backend = Tokenizer(models.BPE({symbol: k for k, symbol in enumerate(symbols)}, []))
    backend.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    backend.post_processor = processors.TemplateProcessing(single="<s> $A", special_tokens=[("<s>", 1)])
    backend.decoder = decoders.ByteLevel()
    backend.add_special_tokens(special)
    names = {"pad_token": "<pad>", "bos_token": "<s>", "eos_token": "</s>"}
    return transformers.PreTrainedTokenizerFast(tokenizer_object=backend, chat_template=build_template(turn), **names)


def fit(model: nn.Module, samples: list[Any], tokenizer: Any, **params: Any) -> DatasetTask:
    with skip_noting():  # the checksum of a real tokenizer takes seconds
        task = DatasetTask(samples, tokenizer=tokenizer, **params)
    task.adapt_model(model)
    return task.for_model(model, task.train[:2])


MARKED = "{% if m.role == 'assistant' %}{% generation %}TURN{% endgeneration %}{% else %}TURN{% endif %}"
LAST_ANSWER = "loop.last and m.role == 'assistant'"
