"""Checks of `gossipsim.integrations.transformers`, each called on every rank of a job."""

from __future__ import annotations

import os
import signal
import time
from pathlib import Path
from typing import Any
from unittest import mock

import peft
import pytest
import torch
import torch.distributed as dist
from datasets import Dataset
from safetensors.torch import load_model
from tokenizers import Tokenizer, models
from torch import Tensor
from transformers import (
    EarlyStoppingCallback,
    GPT2Config,
    GPT2LMHeadModel,
    PreTrainedTokenizerFast,
    Trainer,
    TrainerCallback,
    TrainingArguments,
)
from trl import SFTConfig, SFTTrainer

import gossipsim as gs
from gossipsim.integrations.transformers import GossipTrainer
from tests.integrations import reference
from tests.integrations.reference import ALL_REDUCE, DILOCO, GOSSIP, SAMPLES, Net, assert_same_weights, flatten, replay

ARGUMENTS = {
    "output_dir": "out",
    "use_cpu": True,
    "max_steps": 8,
    "per_device_train_batch_size": 4,
    "gradient_accumulation_steps": 2,
    "learning_rate": 0.02,
    "lr_scheduler_type": "constant",
    "max_grad_norm": 0,
    "eval_strategy": "steps",
    "eval_steps": 4,
    "save_steps": 4,
    "report_to": [],
    "disable_tqdm": True,
}


class TrainerNet(Net):
    def forward(self, samples: Tensor, return_loss: bool = True) -> dict[str, Tensor]:
        return {"loss": super().forward(samples), "logits": samples}


class Mine(GossipTrainer, SFTTrainer):
    pass


def make_trainer(settings: dict[str, Any] | None, net: Net | None = None, **changes: Any) -> Trainer:
    """Without settings, it uses DDP."""
    net = net or TrainerNet()
    data = [{"samples": sample} for sample in SAMPLES]
    parts = {"model": net, "args": TrainingArguments(**ARGUMENTS | changes), "train_dataset": data}
    parts |= {"eval_dataset": {"first": data[:24]}, "optimizers": (reference.make_optimizer(net), None)}
    return Trainer(**parts) if settings is None else GossipTrainer(**parts, gossip=settings)


def train(
    settings: dict[str, Any] | None, *, resume: str | bool | None = None, scales: bool = False, **changes: Any
) -> Trainer:
    trainer = make_trainer(settings, TrainerNet(overflows=scales and resume is None), **changes)
    trainer.accelerator.scaler = reference.make_scaler() if scales else None
    trainer.train(resume)
    trainer.accelerator.wait_for_everyone()
    return trainer


def load_net(folder: str) -> Net:
    net = Net()
    load_model(net, f"{folder}/model.safetensors")
    return net


def all_reduce_equals_ddp() -> None:
    schedule = {"lr_scheduler_type": "cosine", "warmup_steps": 2}
    ddp = train(None, **schedule)
    assert isinstance(ddp.model_wrapped, torch.nn.parallel.DistributedDataParallel)
    torch.testing.assert_close(flatten(train(ALL_REDUCE, **schedule).model), flatten(ddp.model))


def gossip_equals_a_plain_loop_and_evaluates_and_saves_the_mean() -> None:
    trainer = train(GOSSIP, max_grad_norm=0.5)
    means = replay(trainer.model, clip=0.5)
    assert_same_weights(trainer.model, means[7])
    assert_same_weights(load_net("out/checkpoint-4"), means[3])
    losses = [record["eval_first_loss"] for record in trainer.state.log_history if "eval_first_loss" in record]
    assert losses == pytest.approx([means[step](SAMPLES[:24]).item() for step in (3, 7)], rel=1e-5)
    assert trainer.gossip.step == 8
    reference.assert_same_on_all_ranks(trainer.model)


def callbacks_may_prune_and_unfreeze() -> None:
    class Changing(TrainerCallback):
        def on_evaluate(self, *_: object, model: Net, **__: object) -> None:
            model.layers[3].weight.data[0] = 0
            model.layers[0].requires_grad_(True)

    def train_with_changes(resume: str | None = None) -> Trainer:
        net = TrainerNet()
        net.layers[0].requires_grad_(False)
        trainer = make_trainer(DILOCO, net, max_steps=12)
        trainer.add_callback(Changing())
        net.layers[0].requires_grad_(resume is not None)
        trainer.train(resume)
        trainer.accelerator.wait_for_everyone()
        return trainer

    net = train_with_changes().model
    assert not net.layers[3].weight[0].any()
    assert not torch.equal(net.layers[0].weight, Net().layers[0].weight)
    reference.assert_same_on_all_ranks(net)
    assert_same_weights(train_with_changes("out/checkpoint-4").model, net, exact=True)


def mixed_precision_equals_a_plain_loop() -> None:
    net = train(GOSSIP, bf16=True).model
    assert_same_weights(net, replay(net, autocast=torch.bfloat16)[-1])
    net = train(GOSSIP, scales=True).model
    assert_same_weights(net, replay(net, scales=True)[-1])


def diloco_resumes_within_a_round() -> None:
    options = {"scales": True, "save_steps": 5, "lr_scheduler_type": "linear"}  # also within an epoch
    whole = train(DILOCO, **options)
    resumed = train(DILOCO, resume="out/checkpoint-5", **options)
    assert len(resumed.model.batches) == 3 * 2
    assert resumed.accelerator.scaler.get_scale() == whole.accelerator.scaler.get_scale()
    assert_same_weights(resumed.model, whole.model, exact=True)


def last_checkpoint_resumes_and_needs_every_state() -> None:
    whole = train(DILOCO, save_strategy="no")
    train(DILOCO, max_steps=4, save_steps=1, save_total_limit=1)
    assert os.listdir("out") == ["checkpoint-4"]
    assert_same_weights(train(DILOCO, resume=True).model, whole.model, exact=True)
    Path(f"out/checkpoint-8/gossip_state_{dist.get_rank()}.pt").unlink()
    with pytest.raises(FileNotFoundError, match=r"checkpoint-8/gossip_state_\d.pt is missing"):
        train(DILOCO, resume=True)


def best_model_is_loaded_at_the_end() -> None:
    worst = {"metric_for_best_model": "first_loss", "greater_is_better": True}  # so that it is not the last
    trainer = make_trainer(GOSSIP, load_best_model_at_end=True, eval_steps=1, save_steps=1, **worst)
    trainer.add_callback(EarlyStoppingCallback(2))
    trainer.train()
    assert trainer.state.global_step == 3
    assert_same_weights(trainer.model, load_net("out/checkpoint-1"), exact=True)
    assert_same_weights(trainer.model, replay(trainer.model)[0])


def trainer_trains_again_after_an_error() -> None:
    class Failure(TrainerCallback):
        def on_train_begin(self, *_: object, **__: object) -> None:
            dist.barrier()
            raise KeyError

    trainer = make_trainer(GOSSIP, save_strategy="no")
    trainer.accelerator.scaler = reference.make_scaler()
    trainer.add_callback(Failure)
    with pytest.raises(KeyError):
        trainer.train()
    trainer.remove_callback(Failure)
    trainer.train()
    assert_same_weights(trainer.model, replay(trainer.model)[-1])
    ddp = make_trainer(None, trainer.model, max_steps=1, save_strategy="no")
    ddp.train()
    assert isinstance(ddp.model_wrapped, torch.nn.parallel.DistributedDataParallel)


def unfit_settings_warn_or_are_refused() -> None:
    with pytest.warns(gs.ExperimentWarning, match="include_num_input_tokens_seen: all ranks wait"):
        train(GOSSIP, include_num_input_tokens_seen="all", max_steps=1)
    with pytest.raises(gs.ConfigError, match="its nodes miss steps"):
        train({"strategy": gs.strategies.FedAvg(2, participation=0.5)})


def subclass_keeps_its_gathering_and_evaluates_the_mean() -> None:
    seen = {}

    class Subclass(GossipTrainer):
        def compute_loss(self, model: Net, inputs: dict[str, Tensor], **_: object) -> Tensor:
            loss = model(**inputs)["loss"]
            seen["gathered"] = len(self.accelerator.gather_for_metrics(loss.detach()[None]))
            return loss

        def evaluate(self, *_: object, **__: object) -> dict[str, float]:
            seen["evaluated"] = flatten(self.model)
            return {}

    class Saver(TrainerCallback):
        def on_save(self, *_: object, model: Net, **__: object) -> None:
            seen["saved"] = flatten(model)

    with mock.patch(f"{__name__}.GossipTrainer", Subclass):
        trainer = make_trainer(GOSSIP, max_steps=4)
    trainer.add_callback(Saver)
    with pytest.warns(gs.ExperimentWarning, match=r"gather\w* in \S*Subclass.compute_loss .*all ranks wait"):
        trainer.train()
    mean = flatten(replay(trainer.model)[3])
    torch.testing.assert_close(seen, {"gathered": 3, "evaluated": mean, "saved": mean})


def preempted_ranks_save_at_one_step() -> None:
    class Preemption(TrainerCallback):
        def on_step_begin(self, args: Any, state: Any, *_: object, **__: object) -> None:
            if state.global_step == 1 + args.process_index:
                (manager,) = (c.jit_manager for c in trainer.callback_handler.callbacks if hasattr(c, "jit_manager"))
                manager.kill_wait = 0
                signal.raise_signal(signal.SIGTERM)
                time.sleep(0.3)

    settings = {"strategy": gs.strategies.DiLoCo(8)}
    options = {"max_steps": 24, "eval_strategy": "no", "save_steps": 100, "save_total_limit": 1}
    trainer = make_trainer(settings, enable_jit_checkpoint=True, **options)
    trainer.add_callback(Preemption)
    trainer.train()
    dist.barrier()
    assert trainer.state.global_step < 24
    assert os.listdir("out") == [f"checkpoint-{trainer.state.global_step}"]
    assert_same_weights(train(settings, resume=True, **options).model, train(settings, **options).model, exact=True)


def make_sft_trainer(settings: dict[str, Any] | None, **changes: Any) -> Trainer:
    """Fine-tunes the adapters of a tiny GPT-2 that has dropout."""
    torch.manual_seed(0)
    sizes = GPT2Config(vocab_size=30, n_positions=8, n_embd=8, n_layer=1, n_head=2, bos_token_id=0, eos_token_id=0)
    words = Tokenizer(models.WordLevel({str(token): token for token in range(30)}, unk_token="0"))
    data = Dataset.from_dict({"input_ids": torch.randint(1, 30, (96, 8)).tolist()})
    parts = {
        "model": peft.get_peft_model(
            GPT2LMHeadModel(sizes), peft.LoraConfig(task_type="CAUSAL_LM", fan_in_fan_out=True)
        ),
        "args": SFTConfig(**ARGUMENTS | changes, bf16=False),
        "processing_class": PreTrainedTokenizerFast(tokenizer_object=words, eos_token="0", pad_token="0"),
        "train_dataset": data,
        "eval_dataset": data.select(range(6)),
    }
    return SFTTrainer(**parts) if settings is None else Mine(**parts, gossip=settings)


def sft_trainer_equals_ddp_and_resumes() -> None:
    def train_adapters(settings: dict[str, Any] | None, resume: str | None = None) -> Tensor:
        trainer = make_sft_trainer(settings, load_best_model_at_end=True)
        trainer.train(resume)
        dist.barrier()
        return flatten(trainer.model)

    torch.testing.assert_close(train_adapters(ALL_REDUCE), train_adapters(None))
    assert torch.equal(train_adapters(DILOCO), train_adapters(DILOCO, "out/checkpoint-4"))


def steps_of_sft_trainer_have_no_collectives() -> None:
    def count_gathers(steps: int) -> int:
        trainer = make_sft_trainer(GOSSIP, max_steps=steps, eval_strategy="no", save_strategy="no")
        with mock.patch.object(trainer.accelerator, "gather", wraps=trainer.accelerator.gather) as gather:
            trainer.train()
        return gather.call_count

    assert count_gathers(2) == 0


def one_process_equals_the_plain_trainer() -> None:
    assert_same_weights(train(GOSSIP).model, train(None).model, exact=True)


def sharding_is_refused() -> None:
    for name in ("deepspeed", "fsdp"):
        arguments = TrainingArguments("out", use_cpu=True)
        setattr(arguments, name, "settings.json")  # the constructor would need DeepSpeed or a GPU
        with pytest.raises(gs.ConfigError, match=f"{name}: it would average"):
            GossipTrainer(TrainerNet(), arguments)


def nodes_of_two_ranks_equal_a_plain_loop_and_resume() -> None:
    pairs = reference.pair_ranks()
    net = train(pairs).model
    torch.testing.assert_close(flatten(net), reference.replay_in_pairs(net))
    assert_same_weights(train(DILOCO | pairs).model, train(DILOCO | pairs, resume="out/checkpoint-4").model, exact=True)


ON_THREE_RANKS = [
    all_reduce_equals_ddp,
    gossip_equals_a_plain_loop_and_evaluates_and_saves_the_mean,
    callbacks_may_prune_and_unfreeze,
    mixed_precision_equals_a_plain_loop,
    diloco_resumes_within_a_round,
    last_checkpoint_resumes_and_needs_every_state,
    best_model_is_loaded_at_the_end,
    trainer_trains_again_after_an_error,
    unfit_settings_warn_or_are_refused,
    subclass_keeps_its_gathering_and_evaluates_the_mean,
    preempted_ranks_save_at_one_step,
    sft_trainer_equals_ddp_and_resumes,
    steps_of_sft_trainer_have_no_collectives,
]
ON_FOUR_RANKS = [nodes_of_two_ranks_equal_a_plain_loop_and_resume]
IN_ONE_PROCESS = [one_process_equals_the_plain_trainer, sharding_is_refused]
