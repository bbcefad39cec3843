"""Tasks: data, loss and metrics, and the optimum if it is known."""

from gossipsim.tasks.averaging import AveragingTask
from gossipsim.tasks.classification import Classification, DigitsSupervisedTask
from gossipsim.tasks.dataset import DatasetTask
from gossipsim.tasks.femnist import FEMNISTSupervisedTask
from gossipsim.tasks.functions import FunctionTask
from gossipsim.tasks.images import MissingDataError
from gossipsim.tasks.lasso import LassoTask
from gossipsim.tasks.logistic import LogisticTask
from gossipsim.tasks.markov_text import MarkovTextTask
from gossipsim.tasks.matrix_completion import MatrixCompletionTask
from gossipsim.tasks.photographs import CIFAR10SupervisedTask, CIFAR100SupervisedTask, SVHNSupervisedTask
from gossipsim.tasks.quadratic import QuadraticTask
from gossipsim.tasks.shakespeare import ShakespeareTask
from gossipsim.tasks.table import TableTask
from gossipsim.tasks.task import InMemory, Optimum, Task
from gossipsim.tasks.text import TextTask
from gossipsim.tasks.vision import EMNISTSupervisedTask, FashionMNISTSupervisedTask, MNISTSupervisedTask

__all__ = [
    "AveragingTask",
    "CIFAR10SupervisedTask",
    "CIFAR100SupervisedTask",
    "Classification",
    "DatasetTask",
    "DigitsSupervisedTask",
    "EMNISTSupervisedTask",
    "FEMNISTSupervisedTask",
    "FashionMNISTSupervisedTask",
    "FunctionTask",
    "InMemory",
    "LassoTask",
    "LogisticTask",
    "MNISTSupervisedTask",
    "MarkovTextTask",
    "MatrixCompletionTask",
    "MissingDataError",
    "Optimum",
    "QuadraticTask",
    "SVHNSupervisedTask",
    "ShakespeareTask",
    "TableTask",
    "Task",
    "TextTask",
]
