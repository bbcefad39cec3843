"""Fine-tunes distilgpt2 with LoRA and the Trainer of transformers: `torchrun --nproc_per_node=2 SCRIPT`."""

import calendar

import torch
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM, AutoTokenizer, TrainingArguments, set_seed

from gossipsim.integrations.transformers import GossipTrainer

set_seed(0)
tokenizer = AutoTokenizer.from_pretrained("distilbert/distilgpt2")
model = AutoModelForCausalLM.from_pretrained("distilbert/distilgpt2")
model = get_peft_model(model, LoraConfig(task_type="CAUSAL_LM", lora_alpha=32, fan_in_fan_out=True))

texts = [f"Day {day} of {month} is a fine day." for day in range(1, 7) for month in calendar.month_name[1:]]
data = [{"input_ids": tokens, "labels": tokens} for tokens in tokenizer(texts)["input_ids"]]

arguments = TrainingArguments(
    "checkpoints",
    max_steps=8,
    learning_rate=3e-3,
    per_device_train_batch_size=2,
    use_cpu=not torch.cuda.is_available(),
)
trainer = GossipTrainer(model, arguments, train_dataset=data[:64], gossip={"topology": "ring"})
trainer.train()
trainer.save_model("adapter")

after = trainer.evaluate(data[64:])["eval_loss"]
with model.disable_adapter():
    before = trainer.evaluate(data[64:])["eval_loss"]
trainer.accelerator.print(f"loss {before:.2f} before, {after:.2f} after")
