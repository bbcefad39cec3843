"""What a script changes without gradients, such as buffers and moving averages.

Tensors outside of any module can belong to a node's state, too, such as the moving average of diffusers.
:class:`HeldTensors` finds them.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from typing import Any

import torch
from torch import Tensor, nn

from gossipsim.engines.outside_row import restore_buffers
from gossipsim.engines.tracing.replay import have_same_bits
from gossipsim.integrations.own_loop.copying import average_tensors, find_unequal_shapes
from gossipsim.integrations.own_loop.parameters import UserParameters, get_local, is_sharded
from gossipsim.integrations.own_loop.trace import hash_row
from gossipsim.nodes.buffers import read_persistent_buffers
from gossipsim.spec.caller import warn_caller
from gossipsim.utils.named_warnings import WarningText
from gossipsim.utils.torch_private import get_version, pytree
from gossipsim.world import World

TRACKED = "(tracked)"
"""The first part of the names in modules outside of the model."""

CHECKED_STEPS = 3
"""Steps after which the values of unused parameters are compared. Only that shows writes to `data`, but a GPU waits."""

HELD = "(tracked).held"
"""The first part of their names."""


class UntrainedState:
    """A node's state beside its row: buffers, and weights that change without gradients, such as a moving average.

    The strategy does not see this state. Each rank saves its own, and the averaged model has its mean. Frozen weights
    belong to it only once they have changed, since a backbone can be large.
    """

    def __init__(self, parameters: UserParameters) -> None:
        self._parameters = parameters
        self._tracked = nn.ModuleDict({TRACKED: nn.ModuleList()})
        self._all = nn.ModuleList([parameters.model, self._tracked])  # lists a shared tensor once
        self._held = HeldTensors()
        self._changed: set[str] = set()
        self._checksums: dict[str, int] = {}  # of the weights outside of the row
        self._steps = 0
        self._versions: list[object] = []  # of the trainable parameters after the last step, if some are unused
        self._unused_checksums: dict[int, int] = {}

    def accept_frozen(self) -> None:
        """Takes the present frozen weights for those that all ranks have."""
        self._checksums = {name: _hash(p) for name, p in self._list_weights().items() if not p.requires_grad}

    def track(self, holder: object) -> None:
        """Includes a module outside of the model, or what :meth:`HeldTensors.add` takes."""
        if not isinstance(holder, nn.Module):
            self._held.add(holder)
        elif holder not in (*self._parameters.model.modules(), *self._tracked.modules()):
            known = self._list_weights()
            self._tracked.get_submodule(TRACKED).append(holder)  # type: ignore[operator]
            self._checksums |= {name: _hash(p) for name, p in self._list_weights().items() if name not in known}

    def take_over(self, previous: UntrainedState, own_names: Collection[str]) -> None:
        """Tracks what the state of an earlier training of the model has tracked.

        Args:
            own_names: The weights in which the ranks differ. They are part of this state if they are frozen.
        """
        self._held = previous._held
        for module in previous._tracked.get_submodule(TRACKED).children():
            self.track(module)
        self._changed = self._checksums.keys() & {*previous._changed, *own_names}

    def end_step(self) -> None:
        """Notes the weights that have had no gradient so far, so that the next step sees if the script writes them."""
        parameters = self._parameters
        parameters.note_gradients()
        self._steps += 1
        self._versions = parameters.read_versions() if parameters.unused else []
        if self._steps <= CHECKED_STEPS:
            self._unused_checksums = {index: _hash(parameters.trainable[index]) for index in parameters.unused}

    def notice_changes(self) -> None:
        """Stops gossiping weights that get no gradient, but that the script has written since the last step.

        A moving average is an example. The model must be bound to its own row.
        """
        if not self._versions:
            return
        parameters = self._parameters
        changed = {k for k, p in enumerate(parameters.trainable) if get_version(p) != self._versions[k]}
        changed |= {k for k, checksum in self._unused_checksums.items() if _hash(parameters.trainable[k]) != checksum}
        self._unused_checksums = {}  # exchanges will change these values
        trained = set(range(len(self._versions))) - parameters.unused - parameters.apart
        # Loading or clipping writes to most trained weights; a moving average writes to none.
        wrote_whole_model = len(changed & trained) > len(trained) / 2
        if not wrote_whole_model:
            parameters.exclude_from_gossip(changed & parameters.unused)

    def read(self, names: Collection[str] | None = None) -> dict[str, Tensor]:
        """The buffers, the held tensors and the named weights, without copies.

        Args:
            names: None: the weights that have changed on this rank, and also the numbers among the held tensors.
        """
        weights = self._list_weights()
        held = self._read_held(with_numbers=names is None)
        if names is None:
            names = self._find_changed(weights)
        buffers = {name.partition(".")[2]: values for name, values in read_persistent_buffers(self._all).items()}
        return buffers | {name: p.detach() for name, p in weights.items() if name in names} | held

    def _read_held(self, *, with_numbers: bool) -> dict[str, Tensor]:
        """A holder may also refer to the tensors of modules, which are left out."""
        if not self._held:
            return {}
        tensors = filter(is_dense, (*self._all.parameters(), *self._all.buffers()))
        addresses = {get_local(tensor).data_ptr() for tensor in tensors}
        return self._held.read(addresses, with_numbers=with_numbers)

    def average(self, world: World, personal: Collection[str], *, is_final: bool) -> dict[str, Tensor]:
        """The state of the averaged model, without the personal part. Collective.

        Raises:
            ValueError: The shape of a buffer differs between the ranks. After training (`is_final`), an error would
                lose the model, so each rank keeps such a buffer.
        """
        changed = self._find_changed(self._list_weights())
        names = set().union(*world.all_gather_json(sorted(changed)))
        own = {name: values for name, values in self.read(names).items() if name not in personal}
        unequal = find_unequal_shapes(own, world)
        # Many scripts have a moving average only on rank 0.
        buffers = sorted(name for name in unequal if not name.startswith(TRACKED))
        if buffers and not is_final:
            raise ValueError(
                f"the buffer {buffers[0]} has no mean, because its shape differs between the ranks; if it is a cache, "
                "register it with persistent=False"
            )
        return average_tensors({name: values for name, values in own.items() if name not in unequal}, world)

    def restore(self, values: Mapping[str, Tensor]) -> None:
        """Writes a result of :meth:`read` or :meth:`average` into the modules and the held tensors."""
        self._held.restore(values)
        names = [name for name in values if not name.startswith(HELD)]
        restore_buffers(self._tracked, {name: values[name] for name in names if name.startswith(TRACKED)})
        restore_buffers(self._parameters.model, {name: values[name] for name in names if not name.startswith(TRACKED)})

    def find_written(self, mean: Mapping[str, Tensor], *, only_held: bool) -> set[str]:
        """The names in a restored result of :meth:`average` whose values have changed since, or that are gone.

        Args:
            only_held: Whether to look only at held tensors, such as the best weights of a script.
        """
        present = self._read_held(with_numbers=False) if only_held else self.read(mean)
        names = [name for name in mean if name.startswith(HELD) or not only_held]
        return {name for name in names if name not in present or not _are_equal(present[name], mean[name])}

    def load(self, values: Mapping[str, Tensor]) -> None:
        """Restores a saved result of :meth:`read`, whose weights then stay part of this state."""
        known = self.read(values) | self._read_held(with_numbers=True)
        if missing := [name for name in values if name.startswith(TRACKED) and name not in known]:
            text = f"the state's {missing[0]} is not restored; track() the same objects before you load it"
            warn_caller([WarningText("incomplete-checkpoint", text)])
        weights = self._list_weights()
        saved = {id(p) for name, p in weights.items() if name in values}
        self._parameters.exclude_from_gossip({k for k, p in enumerate(self._parameters.trainable) if id(p) in saved})
        self._changed |= self._checksums.keys() & values.keys()
        self.restore({name: values[name] for name in values if name not in missing})

    def _find_changed(self, weights: Mapping[str, Tensor]) -> set[str]:
        unchanged = (self._checksums.keys() & weights.keys()) - self._changed
        self._changed |= {name for name in unchanged if _hash(weights[name]) != self._checksums[name]}
        apart = {id(self._parameters.trainable[index]) for index in self._parameters.apart}
        return self._changed | {name for name, p in weights.items() if id(p) in apart}

    def _list_weights(self) -> dict[str, Tensor]:
        """The parameters that have a mean, by name: not those that are quantized, sparse or sharded."""
        return {
            name.partition(".")[2]: p
            for name, p in self._all.named_parameters()
            if type(p) is nn.Parameter and p.is_floating_point() and p.itemsize > 1
            if p.layout == torch.strided and not p.is_meta
        }


def _are_equal(present: Tensor, mean: Tensor) -> bool:
    return have_same_bits(get_local(present), mean.to(present.device))


def _hash(weights: Tensor) -> int:
    return hash_row(weights.detach().reshape(-1))


class HeldTensors:
    """The tensors of the user's objects. They are looked up for each use, since loading an object may replace them."""

    def __init__(self) -> None:
        self._holders: list[Any] = []

    def __bool__(self) -> bool:
        return bool(self._holders)

    def add(self, holder: object) -> None:
        """Includes a tensor, a list or dict of tensors, or an object with `state_dict()`.

        Raises:
            TypeError: It is none of these, or its tensors cannot be written.
        """
        if any(holder is known for known in self._holders):
            return
        kind = type(holder).__name__
        can_grow = hasattr(holder, "state_dict") or isinstance(holder, list | dict)
        if not can_grow and not any(isinstance(leaf, Tensor) for leaf in pytree.tree_leaves(holder)):
            remedy = "pass a module, tensors, a list or dict of tensors, or an object whose state_dict() has them"
            raise TypeError(f"track: found no tensors in the {kind}; {remedy}")
        if not hasattr(holder, "load_state_dict") and _returns_copies(holder):
            raise TypeError(f"track: the state_dict() of {kind} has copies, so it needs load_state_dict()")
        self._holders.append(holder)

    def read(self, excluded: Collection[int], *, with_numbers: bool) -> dict[str, Tensor]:
        """The tensors by name, without copies. One that several holders have belongs to the last of them.

        Args:
            excluded: Addresses of tensors to leave out.
            with_numbers: Whether to include the numbers that can be loaded, such as a count of updates.
        """
        addresses = set(excluded)
        tensors = {}
        for index, holder in reversed(list(enumerate(self._holders))):
            for name, leaf in _name_leaves(index, _read_state(holder)):
                if isinstance(leaf, int | float) and with_numbers and hasattr(holder, "load_state_dict"):
                    tensors[name] = torch.tensor(leaf, dtype=torch.float64, device="cpu")
                elif is_dense(leaf) and (values := get_local(leaf)).data_ptr() not in addresses:
                    addresses.add(values.data_ptr())
                    tensors[name] = values
        return tensors

    def restore(self, values: Mapping[str, Tensor]) -> None:
        """Writes a result of :meth:`read` into the holders, in place if possible."""
        if not any(name.startswith(HELD) for name in values):
            return
        for index, holder in enumerate(self._holders):
            state = _read_state(holder)
            leaves = []
            has_new_numbers = False
            has_written = False
            for name, leaf in _name_leaves(index, state):
                leaves.append(leaf)
                if name in values and isinstance(leaf, Tensor):
                    with torch.inference_mode(leaf.is_inference()):
                        get_local(leaf).copy_(values[name])
                    has_written = True
                elif name in values and isinstance(leaf, int | float) and values[name].item() != leaf:
                    number = float(values[name])
                    leaves[-1] = type(leaf)(number) if number.is_integer() else number
                    has_new_numbers = True
            if has_new_numbers or (has_written and _returns_copies(holder)):
                holder.load_state_dict(pytree.tree_unflatten(leaves, pytree.tree_structure(state)))


def _read_state(holder: Any) -> Any:
    return holder.state_dict() if hasattr(holder, "state_dict") else holder


def _name_leaves(index: int, state: Any) -> Iterator[tuple[str, Any]]:
    for position, (path, leaf) in enumerate(pytree.tree_flatten_with_path(state)[0]):
        has_tensor_key = any(isinstance(getattr(step, "key", None), Tensor) for step in path)  # its text changes
        yield f"{HELD}{index}{[position] if has_tensor_key else pytree.keystr(path)}", leaf


def is_dense(leaf: object) -> bool:
    """Whether it is a tensor with ordinary memory on this rank: not quantized, sparse, nested, lazy or empty."""
    if not isinstance(leaf, Tensor) or not (type(leaf) in (Tensor, nn.Parameter) or is_sharded(leaf)):
        return False
    return leaf.layout == torch.strided and not (leaf.is_meta or leaf.is_nested) and leaf.numel() > 0


def _returns_copies(holder: object) -> bool:
    """Whether writing to the tensors of its state would leave it unchanged."""
    first = filter(is_dense, pytree.tree_leaves(_read_state(holder)))
    second = filter(is_dense, pytree.tree_leaves(_read_state(holder)))
    return any(get_local(a).data_ptr() != get_local(b).data_ptr() for a, b in zip(first, second, strict=True))
