"""Writes the trained model of a run in the format of its library, for `run.export()`."""

from __future__ import annotations

import re
from contextlib import suppress
from os import PathLike
from pathlib import Path
from typing import Any

import torch
from torch import nn

from gossipsim.engines.outside_row import have_same_values
from gossipsim.experiments.builder.initial_weights import list_unexportable
from gossipsim.experiments.builder.tasks import load_task
from gossipsim.experiments.builder.trained import (
    STANDARDIZATION_FILE,
    build_verified_model,
    find_standardized_table,
    load_trained_model,
    rebuild_spec,
    rebuilding,
)
from gossipsim.models import LoRA
from gossipsim.models.pretrained_files import import_optional
from gossipsim.models.transformers_models import silence_transformers
from gossipsim.results import Run
from gossipsim.results.files import write_json
from gossipsim.results.run_record import RunRecord
from gossipsim.spec.build import BuildError, build, is_spec
from gossipsim.spec.caller import warn_caller
from gossipsim.spec.config import ConfigError
from gossipsim.spec.config.input_files import hash_file
from gossipsim.spec.config.origins import abbreviate_names
from gossipsim.spec.given import is_instance
from gossipsim.tasks.table import Standardization, TableTask
from gossipsim.tasks.tokenizers import load_tokenizer
from gossipsim.utils.named_warnings import WarningText, issue_warning
from gossipsim.utils.sharing import is_peft_model
from gossipsim.world.hosting import PLACEHOLDER


def export_model(run: Run, folder: str | PathLike[str], node: int | str | None, merged: bool, best: bool) -> Path:
    """See :meth:`gossipsim.results.Run.export`."""
    path = Path(folder).expanduser()
    if path.exists() and (not path.is_dir() or any(path.iterdir())):
        raise FileExistsError(f"{path} already exists; give a new or empty folder")
    model, labels = load_trained_model(run, node, best, for_export=True), run.summary.get("label_names")
    omitted = []
    with rebuilding(run):
        tokenizer = _load_tokenizer(run, model)
        if is_peft_model(model) and not merged:
            with rebuilding(run):
                _, initial = build_verified_model(run)
            _check_adapter_is_complete(model, initial)
        else:
            model = _merge_adapters(model)
            omitted = _omit_unexportable(model)
        path.mkdir(parents=True, exist_ok=True)
        _save_model(model, path, labels)
        if is_peft_model(model) and "special_tokens" in run.summary:
            write_json(path / TOKEN_IDS_FILE, run.summary["special_tokens"])
        if tokenizer is not None:
            tokenizer.save_pretrained(path)
        _export_standardization(run, path / STANDARDIZATION_FILE)
    if labels:
        write_json(path / LABELS_FILE, labels)
    _apply_umask(path)
    if omitted:
        reason = f"the export leaves out {abbreviate_names(omitted)}, because safetensors holds only dense tensors"
        text = f"{reason}; load it with strict=False, or use torch.save(run.model().state_dict(), ...)"
        warn_caller([WarningText("missing-weights", text)])
    return path


def _omit_unexportable(model: nn.Module) -> list[str]:
    """Hides entries from the `state_dict()` that each library saves, and returns their names.

    A dense copy of a sparse buffer could exceed the memory, and torch would not load it into that buffer.
    """
    names = list_unexportable(model.state_dict())

    def remove_entries(module: nn.Module, state: dict[str, Any], prefix: str, metadata: object) -> None:
        for name in names:
            del state[prefix + name]

    if names:
        model.register_state_dict_post_hook(remove_entries)  # type: ignore[no-untyped-call]
    return names


def _apply_umask(folder: Path) -> None:
    """Gives all files the permissions of a new file. safetensors would let only their owner read them."""
    new_file = folder / ".permissions"  # reading the umask would change it for other threads
    new_file.touch()
    mode = new_file.stat().st_mode
    new_file.unlink()
    for file in folder.rglob("*"):
        if file.is_file():
            with suppress(OSError):  # some file systems have no permissions
                file.chmod(mode)


def _merge_adapters(model: Any) -> nn.Module:
    if isinstance(model, LoRA):
        return model.merged()
    if not is_peft_model(model):
        return model  # type: ignore[no-any-return]
    if model.active_peft_config.is_prompt_learning:
        raise ValueError("learned prompts cannot be merged into the weights; export them as an adapter")
    return model.merge_and_unload()  # type: ignore[no-any-return]


def _check_adapter_is_complete(model: Any, initial: Any) -> None:
    """Raises ValueError if training has changed anything that the files of peft leave out."""
    peft = import_optional("peft")
    peft.set_peft_model_state_dict(initial, peft.get_peft_model_state_dict(model, save_embedding_layers=False))
    restored = initial.state_dict()
    state = model.state_dict()
    others = list_unexportable(state)  # torch.equal cannot compare them
    lost = [name for name in state if name not in others and not have_same_values(state[name], restored[name])]
    lost += [name for name in others if repr(state[name]) != repr(restored[name])]
    if lost:
        raise ValueError(
            f"an adapter would leave out {lost[0]}, which training has changed; export the merged model, "
            "or add that module to modules_to_save"
        )


def _save_model(model: Any, path: Path, labels: list[str] | None) -> None:
    if is_peft_model(model):
        model.save_pretrained(str(path))
    elif is_instance(model, "transformers", "PreTrainedModel"):
        if labels and len(labels) == model.config.num_labels:
            model.config.id2label = dict(enumerate(labels))
            model.config.label2id = {label: index for index, label in enumerate(labels)}
        with silence_transformers():
            model.save_pretrained(path)
    elif hasattr(model, "pretrained_cfg"):
        config = {"label_names": labels} if labels else {}
        import_optional("timm").models.save_for_hf(model, path, model_config=config, safe_serialization=True)
    else:
        from safetensors.torch import save_file

        state = model.state_dict()  # copies, because the format has no tied weights
        weights = {name: value.clone(memory_format=torch.contiguous_format) for name, value in state.items()}
        save_file(weights, path / "model.safetensors")


def _load_tokenizer(run: Run, model: nn.Module) -> Any:
    """The tokenizer of the task. For samples that were tokenized before, that of the pretrained model, if any."""
    task = run.spec["task"]
    if (source := task["params"].get("tokenizer")) is not None:
        try:
            return load_tokenizer(build(source) if is_spec(source) else source)
        except (BuildError, ValueError) as error:  # such as an object of a script that has ended
            issue_warning(
                WarningText("missing-weights", f"the tokenizer is not exported; save it to the same folder: {error}"),
                UserWarning,
                stacklevel=4,
            )
            return None
    bases = (module for module in model.modules() if is_instance(module, "transformers", "PreTrainedModel"))
    base: Any = next(bases, None)
    takes_tokens = base is not None and base.name_or_path and base.main_input_name == "input_ids"
    if takes_tokens and task["class"].endswith(".DatasetTask"):
        with suppress(ValueError):
            return load_tokenizer(base.name_or_path)
    return None


def _export_standardization(run: Run, path: Path) -> None:
    table = find_standardized_table(run)
    if table is None:
        return
    try:
        values = table.standardization if isinstance(table, TableTask) else _recompute_standardization(run, table)
    except (BuildError, ConfigError, ValueError) as error:
        text = f"the model takes standardized rows, but {path.name} is not exported: {error}"
        warn_caller([WarningText("standardized-inputs", text)])
        return
    if values is not None:
        write_json(path, {"columns": values.columns, "shift": values.shift.tolist(), "scale": values.scale.tolist()})


def _recompute_standardization(run: Run, table: dict[str, Any]) -> Standardization | None:
    """Reads the table again. A run does not store these statistics of the data, because its records get shared."""
    pattern = re.escape(str(table["params"].get("path"))).replace(re.escape(PLACEHOLDER), r"\d+")
    digests = {file: sha for file, sha in RunRecord.read(run.directory).files.items() if re.fullmatch(pattern, file)}
    if not digests:
        raise ValueError("the run has no checksum of its table; use task.standardization")
    for file, digest in digests.items():
        if hash_file(file) != digest:
            raise ValueError(f"{file} is missing or has changed since the run; restore it, and export again")
    task = load_task(rebuild_spec(run, {"task": table}))
    assert isinstance(task, TableTask)
    return task.standardization


LABELS_FILE = "labels.json"
"""The names of the classes, in the order of the outputs."""

TOKEN_IDS_FILE = "token_ids.json"
"""The token IDs that a run has set on the base of an adapter. A config.json would make it pass for a whole model."""

"""The columns, shifts and scales of a standardized table."""
