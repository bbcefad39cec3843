"""Curves in TensorBoard: tensorboard --logdir workflow/with_tensorboard"""

import gossipsim as gs

gs.train(gs.models.MLP, gs.tasks.DigitsSupervisedTask, topology=gs.sweep("ring", "complete"), track="tensorboard")
