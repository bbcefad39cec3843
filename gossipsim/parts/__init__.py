"""Builds the parts of a run from its specs."""

from gossipsim.parts.cache import forget
from gossipsim.parts.models import Tensors
from gossipsim.parts.parts import Parts, tasks_in_memory

__all__ = ["Parts", "Tensors", "forget", "tasks_in_memory"]
