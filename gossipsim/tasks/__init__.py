"""Tasks: data, loss and metrics, and the optimum if it is known.

The interface
    task               the interface of tasks
    reductions         how the loss of a set follows from its parts
    purity             whether a check may call the loss
    metrics            metric objects
    gpu_metrics        the built-in metrics, without waiting for a GPU
    stacked_metrics    the metrics of several models at once
    outputs            logits and shapes for losses

Convex problems, with their optimum
    quadratic          quadratics
    averaging          average consensus
    logistic           logistic regression
    lasso              the constrained lasso
    matrix_completion  matrix completion
    table              a linear model on the user's table
    table_targets      its targets, as users write them
    functions          one function per node
    least_squares      least squares and its minimum
    linear_problem     linear models: their loss over all nodes
    linear_optimum     the minimum of that loss
    closed_form        their gradients without autograd

Images
    classification     the base class, and the digits
    images             downloaded sets
    downloads          locates and downloads their files
    vision             MNIST and its relatives
    photographs        CIFAR and SVHN
    femnist            characters with their writers
    dumbbell           the batches of one paper's experiment

Language models from scratch
    text               next-token prediction
    corpora            reads its texts
    token_files        files of tokens
    shakespeare        Tiny Shakespeare
    markov_text        Markov chains with a known entropy

The user's own data
    dataset            its task
    sets               its training and held-out sets
    set_checks         checks their classes and augmentation
    set_reading        reads them
    node_files         one file per node
    loaders            tasks with DataLoaders
    batches            batches of any structure
    input_choice       which entry of a dict is the input
    signatures         what a model's forward takes
    conventions        how to call the loss and the metrics
    broadcasting       notices outputs that are broadcast against targets
    input_gradients    autograd for models that differentiate their input
    model_loss         models that compute their own loss

Texts for pretrained models
    tokenizers         loads a tokenizer
    text_samples       reads samples
    text_entries       finds their entries by the usual names
    text_labels        classes, numbers or completions
    chats              chat templates
    text_batches       tokenizes a batch
"""

from gossipsim.tasks.averaging import AveragingTask
from gossipsim.tasks.classification import DigitsSupervisedTask
from gossipsim.tasks.dataset import DatasetTask
from gossipsim.tasks.downloads import MissingDataError
from gossipsim.tasks.femnist import FEMNISTSupervisedTask
from gossipsim.tasks.functions import FunctionTask
from gossipsim.tasks.lasso import LassoTask
from gossipsim.tasks.logistic import LogisticTask
from gossipsim.tasks.markov_text import MarkovTextTask
from gossipsim.tasks.matrix_completion import MatrixCompletionTask
from gossipsim.tasks.photographs import CIFAR10SupervisedTask, CIFAR100SupervisedTask, SVHNSupervisedTask
from gossipsim.tasks.quadratic import QuadraticTask
from gossipsim.tasks.shakespeare import ShakespeareTask
from gossipsim.tasks.table import TableTask
from gossipsim.tasks.task import Optimum, Task
from gossipsim.tasks.text import TextTask
from gossipsim.tasks.vision import EMNISTSupervisedTask, FashionMNISTSupervisedTask, MNISTSupervisedTask

__all__ = [
    "AveragingTask",
    "CIFAR10SupervisedTask",
    "CIFAR100SupervisedTask",
    "DatasetTask",
    "DigitsSupervisedTask",
    "EMNISTSupervisedTask",
    "FEMNISTSupervisedTask",
    "FashionMNISTSupervisedTask",
    "FunctionTask",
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
