"""Data: embedded digits, partitions among the nodes, augmentation, and the order of batches.

Partitions
    partition          their interface, and the random one
    skews              by label and by size
    groups             by writer, user or domain
    assigned           by a column or a file
    owner_files        reads such files
    feature_shift      other inputs on each node
    cliques            those of one paper's experiment

Batches
    batches            their order
    augment            their augmentation
    vision_transforms  torchvision's transforms as steps of it
    sources            batches from data sets and DataLoaders
    held_samples       holds them as they are

Reading the user's data
    forms              the forms that it can have
    ratings            entries of a matrix, with exact positions
    samples            reads samples
    in_memory          converts them to two tensors
    untouched          the state before the first read

What the rest of the package reads
    problem            the adapter for any task
    splits             the training and held-out sets
    columns            inputs that are not one tensor
    sparse             sparse tables
    stand_ins          the samples of other ranks

Embedded data
    digits             the handwritten digits
"""

from gossipsim.data.assigned import ByColumn, FromFile
from gossipsim.data.augment import Cutout, Mixup, RandomCrop, RandomFlip, RandomShift
from gossipsim.data.batches import Batches
from gossipsim.data.digits import digits
from gossipsim.data.feature_shift import FeatureShift
from gossipsim.data.groups import ByGroup, Groups
from gossipsim.data.partition import IID, Partition, class_histogram
from gossipsim.data.skews import ClassesPerNode, Dirichlet, QuantitySkew, Shards, Sorted
from gossipsim.data.sparse import SparseDataset

__all__ = [
    "IID",
    "Batches",
    "ByColumn",
    "ByGroup",
    "ClassesPerNode",
    "Cutout",
    "Dirichlet",
    "FeatureShift",
    "FromFile",
    "Groups",
    "Mixup",
    "Partition",
    "QuantitySkew",
    "RandomCrop",
    "RandomFlip",
    "RandomShift",
    "Shards",
    "Sorted",
    "SparseDataset",
    "class_histogram",
    "digits",
]
