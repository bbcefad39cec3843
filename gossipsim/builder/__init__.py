"""Builds the parts of a run from its specs."""

from gossipsim.builder.cache import clear_caches
from gossipsim.builder.models import Tensors
from gossipsim.builder.parts import Parts, tasks_in_memory

__all__ = ["Parts", "Tensors", "clear_caches", "tasks_in_memory"]
