"""Builds the parts of a run from its specs."""

from gossipsim.builder.cache import forget
from gossipsim.builder.models import Tensors
from gossipsim.builder.parts import Parts, tasks_in_memory

__all__ = ["Parts", "Tensors", "forget", "tasks_in_memory"]
