"""The training loop and its evaluations."""

from gossipsim.trainers.callbacks import Callback, Training
from gossipsim.trainers.supervised import SupervisedTrainer

__all__ = ["Callback", "SupervisedTrainer", "Training"]
