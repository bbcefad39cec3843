"""Chats and special tokens: tokens and labels equal those of transformers, and trained models keep to them."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn

import gossipsim as gs
from gossipsim.tasks import dataset
from gossipsim.tasks.chats import encode_chat, find_turn_end
from tests.pretrained.chats import LAST_ANSWER, MARKED, build_byte_tokenizer, build_template, fit
from tests.pretrained.hub import SMOLLM2, download_or_skip
from tests.pretrained.tiny_models import (
    TOPICS,
    VOCABULARY,
    build_bert,
    build_gpt,
    build_tokenizer,
    draw_labeled_texts,
    measure_one_by_one,
)

CPU = torch.device("cpu")
CHAT = [
    {"role": role, "content": content}
    for role, content in [("system", "s"), ("user", "a?"), ("assistant", "a"), ("user", "b?"), ("assistant", "bb")]
]


def decode_learned(tokenizer: Any, chat: list[Any], **sample: Any) -> str:
    tokens, is_learned = encode_chat(tokenizer, chat, sample, find_turn_end(tokenizer))
    assert tokens == tokenizer.apply_chat_template(chat, return_dict=True)["input_ids"]
    return str(tokenizer.decode([token for token, learns in zip(tokens, is_learned, strict=True) if learns]))


@pytest.mark.parametrize(
    ("turn", "expected"),
    [
        ("{{ m.content }}<eot>", "a<eot>bb<eot>"),
        (MARKED.replace("TURN", "{{ m.content }}<eot>") + ";", "a<eot>bb<eot>"),
        (MARKED.replace("TURN", "{{ m.content }}") + "<eot>", "a<eot>bb<eot>"),
        ("{{ 'hm' if " + LAST_ANSWER + " }}{{ m.content }}<eot>", "a<eot>hmbb<eot>"),
        ("{{ m.content }}{{ '<last>' if " + LAST_ANSWER + " else '<eot>' }}", "a<eot>bb<last>"),
        ("{{ 's' if m.role == 'user' and loop.revindex < 3 }}{{ m.content }}<eot>", "a<eot>bb<eot>"),
    ],
    ids=["plain", "marked", "end not marked", "last thought", "last end", "moving system message"],
)
def test_only_answers_and_their_ends_are_learned(turn: str, expected: str) -> None:
    assert decode_learned(build_byte_tokenizer(turn), CHAT) == expected


@pytest.mark.parametrize("turn", ["TURN", MARKED], ids=["plain", "marked"])
def test_answer_of_weight_zero_is_not_learned(turn: str) -> None:
    tokenizer = build_byte_tokenizer(turn.replace("TURN", "{{ m.content }}<eot>"))
    assert decode_learned(tokenizer, [*CHAT[:2], CHAT[2] | {"weight": 0}, *CHAT[3:]]) == "bb<eot>"


def test_tools_reach_the_template() -> None:
    tokenizer = build_byte_tokenizer("{{ tools[0].name }}")
    tokens, _ = encode_chat(tokenizer, CHAT[1:3], {"tools": '[{"name": "f"}]'}, None)
    assert tokenizer.decode(tokens) == "<s>[user]f[assistant]f"


def test_chat_without_a_template_is_refused() -> None:
    with pytest.raises(ValueError, match="the tokenizer has no chat template"):
        encode_chat(build_tokenizer(), CHAT, {}, None)


@pytest.mark.parametrize(
    ("sample", "max_length", "expected"),
    [
        ({"text": "ab"}, None, "<s>ab</s>"),
        ({"text": "<s>ab</s>"}, None, "<s>ab</s>"),
        ({"text": "<s>abc"}, 3, "<s>ab"),
        ({"text": "ab</s>\n"}, None, "<s>ab</s>\n"),
        ({"text": "abc"}, 3, "<s>ab"),
        ({"prompt": "a", "completion": "b"}, None, "<s>ab</s>"),
        ({"prompt": "<s>a", "completion": "b"}, None, "<s>ab</s>"),
        ({"prompt": "a", "completion": "b</s>"}, None, "<s>ab</s>"),
    ],
)
def test_texts_have_one_start_and_one_end(sample: Any, max_length: Any, expected: str) -> None:
    tokenizer = build_byte_tokenizer()
    task = fit(build_gpt(vocab_size=len(tokenizer)), [sample] * 2, tokenizer, max_length=max_length)
    assert tokenizer.decode(task.load(torch.arange(1), CPU)["input_ids"][0]) == expected


class MeanOfTokens(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.table = nn.Embedding(len(VOCABULARY), 3)

    def forward(self, input_ids: Tensor) -> Any:
        return self.table(input_ids).mean(1)


def test_model_that_reads_padding_is_reported() -> None:
    (warning,) = fit(MeanOfTokens(), draw_labeled_texts(), build_tokenizer()).assumptions
    assert "padding changes the outputs" in warning
    task = fit(build_bert(), draw_labeled_texts(), build_tokenizer())
    assert task.assumptions == ()


def test_head_keeps_its_order_of_classes() -> None:
    model = build_bert(id2label={k: name.upper() for k, name in enumerate(TOPICS)})
    task = fit(model, draw_labeled_texts(), build_tokenizer())
    assert task.load(torch.arange(3), CPU)["labels"].tolist() == [0, 1, 2]
    assert (task.label_names, task.train.tensors[1][:3].tolist()) == (TOPICS, [0, 1, 2])


def test_texts_are_cut_to_the_positions_that_roberta_can_use() -> None:
    import transformers

    sizes = {"hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1, "intermediate_size": 8}
    config = transformers.RobertaConfig(vocab_size=len(VOCABULARY), max_position_embeddings=10, **sizes)
    samples = [{"text": "red " * 20, "label": k} for k in range(2)]
    task = fit(transformers.RobertaForSequenceClassification(config), samples, build_tokenizer(), max_length=64)
    assert task.load(torch.arange(1), CPU)["input_ids"].shape == (1, 8)


@pytest.mark.slow
def test_trained_and_exported_classifiers_have_the_padding_token(tmp_path: Path, monkeypatch: Any) -> None:
    import transformers

    monkeypatch.chdir(tmp_path)
    build_gpt().save_pretrained("base")
    samples, tokenizer = draw_labeled_texts(), build_tokenizer()
    options = {"tokenizer": tokenizer, "nodes": 1, "steps": 1, "batch_size": 4, "max_length": 16}
    (run,) = gs.train(gs.models.Pretrained("./base"), samples, test=samples, **options).runs
    encoded = [{**tokenizer(s["text"]), "labels": sorted(TOPICS).index(s["label"])} for s in samples]
    exported = transformers.AutoModelForSequenceClassification.from_pretrained(run.export("exported"))
    for model in (run.model(), exported):
        assert model.config.pad_token_id == tokenizer.pad_token_id
        assert measure_one_by_one(model, encoded)[0] == pytest.approx(run.last["test_loss"], abs=1e-5)


@pytest.mark.slow
def test_an_exported_adapter_has_the_padding_token(tmp_path: Path, monkeypatch: Any) -> None:
    import peft
    import transformers

    monkeypatch.chdir(tmp_path)
    build_gpt().save_pretrained("base")
    samples, tokenizer = draw_labeled_texts(), build_tokenizer()
    base = transformers.AutoModelForSequenceClassification.from_pretrained("base", num_labels=3)
    model = peft.get_peft_model(base, peft.LoraConfig(task_type="SEQ_CLS", r=2, fan_in_fan_out=True))
    options = {"tokenizer": tokenizer, "nodes": 1, "steps": 1, "batch_size": 4, "max_length": 16}
    folder = gs.train(model, samples, **options).export("exported")
    token_ids = json.loads((folder / "token_ids.json").read_text())
    assert token_ids == {"pad_token_id": tokenizer.pad_token_id}
    exported = peft.AutoPeftModelForSequenceClassification.from_pretrained(folder, num_labels=3, **token_ids)
    assert exported(input_ids=torch.ones(2, 4, dtype=torch.long)).logits.shape == (2, 3)


CHATML = (
    "{% for m in messages %}<|im_start|>{{ m.role + '\\n' }}"
    + MARKED.replace("TURN", "{{ m.content + '<|im_end|>\\n' }}")
    + "{% endfor %}"
)
"""The template of SmolLM2 for chats with a system message, with the marks that TRL needs."""


@pytest.mark.slow
def test_layouts_have_the_tokens_and_labels_of_a_real_tokenizer(monkeypatch: Any) -> None:
    import transformers

    tokenizer = transformers.AutoTokenizer.from_pretrained(download_or_skip(SMOLLM2, weights=False))
    monkeypatch.setattr(dataset, "load_tokenizer", lambda _: tokenizer)  # loading it takes a second per task
    model = build_gpt(vocab_size=len(tokenizer), n_positions=128)

    def check(sample: Any, tokens: list[int], marks: list[int]) -> None:
        batch = fit(model, [sample] * 2, SMOLLM2).load(torch.arange(1), CPU)
        assert batch["input_ids"][0].tolist() == tokens
        assert batch["labels"][0].tolist() == [t if mark else -100 for t, mark in zip(tokens, marks, strict=True)]

    def check_completion(sample: Any, prompt: list[int], whole: list[int]) -> None:
        check(sample, whole, [k >= len(prompt) for k in range(len(whole))])

    def apply(chat: list[Any], **options: Any) -> Any:
        return tokenizer.apply_chat_template(chat, return_dict=True, **options)

    tokens = apply(CHAT).input_ids
    marks = apply(CHAT, chat_template=CHATML, return_assistant_tokens_mask=True)["assistant_masks"]
    check({"messages": CHAT}, tokens, marks)
    speakers = {"system": "system", "user": "human", "assistant": "gpt"}
    check({"conversations": [{"from": speakers[m["role"]], "value": m["content"]} for m in CHAT]}, tokens, marks)
    prompt = apply(CHAT[:4], add_generation_prompt=True).input_ids
    check_completion({"prompt": CHAT[:4], "completion": CHAT[4:]}, prompt, tokens)
    prompt = apply(CHAT[3:4], add_generation_prompt=True).input_ids
    check_completion({"instruction": "b?", "input": "", "output": "bb"}, prompt, apply(CHAT[3:]).input_ids)
    whole = tokenizer("The sky is blue.<|im_end|>").input_ids
    check_completion({"prompt": "The sky is", "completion": " blue."}, tokenizer("The sky is").input_ids, whole)
    check_completion({"text": "The sky is blue."}, [], whole)


@pytest.mark.slow
def test_model_that_has_learned_a_chat_file_answers_and_stops(tmp_path: Path, monkeypatch: Any) -> None:
    import transformers

    monkeypatch.chdir(tmp_path)
    answers = {"cat": "fur", "bird": "wing"}
    chats = [[{"role": "user", "content": q}, {"role": "assistant", "content": a}] for q, a in answers.items()]
    Path("chats.jsonl").write_text("".join(json.dumps({"messages": chat}) + "\n" for chat in chats * 2))
    tokenizer = build_byte_tokenizer()
    dropouts = dict.fromkeys(["resid_pdrop", "embd_pdrop", "attn_pdrop"], 0)
    model = build_gpt(vocab_size=len(tokenizer), n_embd=16, n_positions=48, eos_token_id=2, **dropouts)
    options = {"nodes": 2, "steps": 60, "batch_size": 2, "optimizer": torch.optim.AdamW, "lr": 0.02, "eval_every": None}
    (run,) = gs.train(model, "chats.jsonl", tokenizer=tokenizer, **options).runs
    assert (run.summary["warnings"], model.generation_config.eos_token_id) == ([], 2)
    for trained in (run.model(), transformers.AutoModelForCausalLM.from_pretrained(run.export("exported"))):
        for question, answer in chats:
            prompt = tokenizer.apply_chat_template([question], add_generation_prompt=True, return_tensors="pt")
            tokens = trained.generate(**prompt, max_new_tokens=12)[0, prompt["input_ids"].shape[1] :]
            assert tokenizer.decode(tokens) == answer["content"] + "<eot>"


@pytest.mark.slow
def test_run_is_not_reused_after_its_chat_template_has_changed(tmp_path: Path, monkeypatch: Any) -> None:
    monkeypatch.chdir(tmp_path)
    chat = [{"role": "user", "content": "cat"}, {"role": "assistant", "content": "fur"}]
    Path("chats.jsonl").write_text(2 * (json.dumps({"messages": chat}) + "\n"))
    tokenizer = build_byte_tokenizer()
    tokenizer.save_pretrained("model")
    build_gpt(vocab_size=len(tokenizer), n_embd=16, n_positions=48).save_pretrained("model")
    model = {"class": "gossipsim.models.Pretrained", "params": {"name": "./model"}}

    def train() -> Any:
        return gs.train(model, "chats.jsonl", tokenizer="./model", nodes=1, steps=1, batch_size=2, resume=True).runs[0]

    first = train()
    assert train().directory == first.directory
    Path("model/chat_template.jinja").write_text(build_template("{{ m.content }}!<eot>"))
    assert train().history[0]["train_loss"] != first.history[0]["train_loss"]
