"""A minimal task for tests that build engines directly."""

from torch.nn import functional

from gossipsim.tasks.closed_form import ClosedForm


class Softmax:
    num_classes = 3

    def loss_fn(self, output, target):
        return functional.cross_entropy(output, target)

    def closed_form(self, outputs):
        return ClosedForm("softmax")
