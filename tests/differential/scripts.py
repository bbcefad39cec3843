"""Generates the objects of ordinary training scripts. Nothing here comes from gossipsim.

Without a DataLoader, each batch is a whole shard, so the result does not depend on gossipsim's data order.
"""

import random
from functools import partial
from types import SimpleNamespace

import pandas as pd
import torch
from torch import nn, optim
from torch.nn import functional
from torch.optim import lr_scheduler
from torch.utils import data
from torch.utils.checkpoint import checkpoint

FEATURES, CLASSES, SHARD, BATCH = 16, 3, 12, 7


def mlp(*middle):
    return nn.Sequential(nn.Linear(FEATURES, 8), *middle, nn.Tanh(), nn.Linear(8, CLASSES))


class Custom(nn.Module):
    """Three layers with an unusual forward pass."""

    def __init__(self, kind):
        super().__init__()
        self.kind, self.steps = kind, 0
        self.first, self.inner, self.last = nn.Linear(FEATURES, 8), nn.Linear(8, 8), nn.Linear(8, CLASSES)

    def forward(self, x):
        if self.kind == "clamps weights" and self.training:
            with torch.no_grad():
                self.last.weight.clamp_(-0.2, 0.2)
        hidden = self.first(x.mul_(0.5) if self.kind == "changes inputs" else x).tanh()
        if self.kind == "counts steps" and self.training:
            self.steps += 1
            hidden = hidden * (0.5 if self.steps > 2 else 1)
        if self.kind == "checkpoints" and self.training:
            hidden = checkpoint(self.inner, hidden, use_reentrant=True)
        elif self.kind != "unused layer":  # dropout of everything depends on the mode, but is not random
            hidden = hidden + functional.dropout(self.inner(hidden), float(self.kind == "dropout"), self.training)
        return self.last(hidden)


class Recurrent(nn.Module):
    def __init__(self):
        super().__init__()
        self.lstm, self.last = nn.LSTM(4, 5, batch_first=True), nn.Linear(5, CLASSES)

    def forward(self, x):
        return self.last(self.lstm(x.view(-1, 4, 4))[0][:, -1])


class ThreeLayers(nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.inner, self.last = nn.Linear(FEATURES, 8), nn.Linear(8, 8), nn.Linear(8, CLASSES)

    def forward(self, x):
        return self.last(self.middle(self.first(x)))


def spelled(method):
    """Three layers whose method `middle`, such as one of the SPELLINGS, applies the second one."""

    class Spelled(ThreeLayers):
        middle = method

    return Spelled()


def add_in_place(net, x):
    y = net.inner(x)
    y += x
    y /= 2
    return y.relu_()


def change_reused(net, x):
    kept = x.clone()
    y = net.inner(functional.relu(x, inplace=True))
    return y + x - kept


def change_viewed(net, x):
    view = x.view(-1, 2, 4)
    x *= 2
    return net.inner(x) + view.flatten(1)


def assert_shapes(net, x):
    assert x.ndimension() == 2, f"got {x.shape}"
    if x.shape[1] != net.inner.in_features:
        raise ValueError("wrong size")
    return net.inner(x.tanh())


def assert_values(net, x):
    assert x.isfinite().all()
    return net.inner(x.tanh())


SPELLINGS = {
    "casts": lambda net, x: net.inner(x.to(net.inner.weight.dtype).type_as(x).to(x.device).cpu().tanh()),
    "scalars": lambda net, x: 1 - net.inner(-(2 * x + 0.5).tanh() / 3 - 1) * 0.7,
    "residual sum": lambda net, x: torch.add(x + net.inner(x).tanh(), x, alpha=0.5),
    "gate": lambda net, x: x * net.inner(x).sigmoid() + x * x,
    "sum in place": add_in_place,
    "changes a reused tensor": change_reused,
    "changes a viewed tensor": change_viewed,
    "asserts shapes": assert_shapes,
    "asserts values": assert_values,
    "mean": lambda net, x: net.inner(x.view(-1, 8, 1).tanh().mean(-1)),
    "broadcast mean": lambda net, x: net.inner(x - x.mean(1, keepdim=True)),
    "elu": lambda net, x: functional.selu(net.inner(functional.elu(x, 0.7))),
    "clamps": lambda net, x: functional.relu6(9 * net.inner(functional.hardtanh(x))).clamp(min=0.5) / 6,
    "softplus": lambda net, x: functional.mish(net.inner(functional.softplus(x, 2, 1))),
    "softmax": lambda net, x: net.inner(x.softmax(-1)),
}


def changed(change, *middle):
    model = mlp(*middle)
    change(model)
    return model


def cnn():
    layers = nn.Unflatten(1, (1, 4, 4)), nn.Conv2d(1, 4, 3), nn.Tanh(), nn.Flatten(), nn.Linear(16, CLASSES)
    return nn.Sequential(*layers)


MODELS = {
    "linear": lambda: nn.Linear(FEATURES, CLASSES),
    "mlp": mlp,
    "cnn": cnn,
    "lstm": Recurrent,
    "layer norm": lambda: mlp(nn.LayerNorm(8)),
    "batch norm": lambda: mlp(nn.BatchNorm1d(8)),
    "in evaluation mode": lambda: mlp(nn.BatchNorm1d(8)).eval(),
    "layers in evaluation mode": lambda: mlp(nn.BatchNorm1d(8).eval(), nn.Dropout(0.5).eval()),
    "dropout in evaluation mode": lambda: mlp(nn.Dropout(0.5).eval()),
    "frozen": lambda: changed(lambda model: model[0].requires_grad_(False)),
    "tied": lambda: mlp(*[nn.Linear(8, 8)] * 2),
    "weight norm": lambda: changed(lambda model: nn.utils.parametrizations.weight_norm(model[0])),
    "gradient hook": lambda: changed(lambda model: model[-1].weight.register_hook(lambda g: g.clamp(-0.02, 0.02))),
    "hook with closure": lambda: changed(
        lambda model: model[0].register_forward_hook(lambda _, x, y: y * (1 + model[-1].bias[0]))
    ),
    **{
        kind: partial(Custom, kind)
        for kind in ("dropout", "clamps weights", "changes inputs", "counts steps", "checkpoints", "unused layer")
    },
    **{name: partial(spelled, method) for name, method in SPELLINGS.items()},
}

STANDARD_LOSSES = {
    "nll": (nn.NLLLoss, partial(nn.LogSoftmax, 1)),
    "nll that ignores a class": (lambda: partial(functional.nll_loss, ignore_index=1), partial(nn.LogSoftmax, 1)),
    "nll of probabilities": (lambda: functional.nll_loss, partial(nn.Softmax, 1)),
    "mse": (nn.MSELoss, nn.Identity),
    "l1": (lambda: functional.l1_loss, nn.Identity),
    "bce": (nn.BCELoss, nn.Sigmoid),
    "bce with logits": (nn.BCEWithLogitsLoss, nn.Identity),
}
"""The function that builds each loss, and the last layer that it needs."""


class Descent(optim.Optimizer):
    """Keeps its state in an attribute."""

    def __init__(self, params, lr=0.3):
        super().__init__(params, {"lr": lr})
        self.count = 0

    @torch.no_grad()
    def step(self, closure=None):
        self.count += 1
        for group in self.param_groups:
            for p in group["params"]:
                if p.grad is not None:
                    p.sub_(p.grad, alpha=group["lr"] / self.count)


# eps keeps rounding errors of vanishing gradients from becoming whole steps.
PLAIN_OPTIMIZERS = {
    "sgd": partial(optim.SGD, lr=0.1),
    "nesterov": partial(optim.SGD, lr=0.1, momentum=0.9, nesterov=True, weight_decay=0.05),
    "dampened": partial(optim.SGD, lr=0.1, momentum=0.5, dampening=0.3),
    "adam": partial(optim.Adam, lr=0.02, eps=1e-3, betas=(0.8, 0.9)),
    "adamw": partial(optim.AdamW, lr=0.02, eps=1e-3, weight_decay=0.3, amsgrad=True),
    "rmsprop": partial(optim.RMSprop, lr=0.003, eps=1e-3, momentum=0.5),
    "adagrad": partial(optim.Adagrad, lr=0.05, initial_accumulator_value=0.01),
    "own class": partial(Descent, lr=0.2),
}


def with_groups(model):
    *body, last = model.parameters()
    return optim.SGD([{"params": body, "lr": 0.02}, {"params": [last], "weight_decay": 0.1}], lr=0.2, momentum=0.5)


def with_hook(model):
    def clip(*_):
        nn.utils.clip_grad_norm_(model.parameters(), 0.1)

    optimizer = optim.SGD(model.parameters(), lr=0.3)
    optimizer.register_step_pre_hook(clip)
    return optimizer


def with_wrapped_step(model):
    optimizer = optim.SGD(model.parameters(), lr=0.3)
    plain = optimizer.step

    def step(self):
        nn.utils.clip_grad_value_(model.parameters(), 0.02)
        plain()

    optimizer.step = step.__get__(optimizer)
    return optimizer


def with_state(model):
    optimizer = optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    for p in model.parameters():
        optimizer.state[p]["momentum_buffer"] = torch.full_like(p, 0.1)
    return optimizer


def with_changed_rate(model):
    optimizer = optim.SGD(model.parameters(), lr=0.01)
    optimizer.param_groups[0]["lr"] = 0.2
    return optimizer


MODEL_OPTIMIZERS = {
    "subset": lambda model: optim.SGD(list(model.parameters())[-1:], lr=0.2),
    "groups": with_groups,
    "hook": with_hook,
    "wrapped step": with_wrapped_step,
    "state": with_state,
    "changed rate": with_changed_rate,
}


def warm_up(opt):
    phases = [lr_scheduler.LinearLR(opt, 0.2, total_iters=2), lr_scheduler.ExponentialLR(opt, 0.7)]
    return lr_scheduler.SequentialLR(opt, phases, [2])


SCHEDULERS = {
    "none": (None, None),
    "step": (partial(lr_scheduler.StepLR, step_size=2, gamma=0.3), "epoch"),
    "cosine": (partial(lr_scheduler.CosineAnnealingLR, T_max=8), "step"),
    "lambda": (partial(lr_scheduler.LambdaLR, lr_lambda=lambda epoch: 1 / (2 + epoch)), "epoch"),
    "one cycle": (partial(lr_scheduler.OneCycleLR, max_lr=0.03, total_steps=9, cycle_momentum=False), "step"),
    "warm-up": (warm_up, "step"),
    "plateau": (partial(lr_scheduler.ReduceLROnPlateau, factor=0.3, patience=0, threshold=0.02), "evaluation"),
}


class Rescaled(data.TensorDataset):
    def __getitem__(self, index):
        return self.tensors[0][index] / 4, self.tensors[1][index]


def pad(samples):
    rows = [functional.pad(x, (0, FEATURES - len(x))) for x, _ in samples]
    return torch.stack(rows), torch.stack([y for _, y in samples])


def halves(x, y):
    return data.ConcatDataset([data.TensorDataset(x[:5], y[:5]), data.TensorDataset(x[5:], y[5:])])


CONTAINERS = {
    "tensors": lambda x, y: (x, y),
    "arrays": lambda x, y: (x.numpy(), y.numpy()),
    "frame": lambda x, y: (pd.DataFrame(x.numpy()), y.numpy()),
    "tensor data set": data.TensorDataset,
    "subset": lambda x, y: data.Subset(data.TensorDataset(x.flip(0), y.flip(0)), range(len(x))[::-1]),
    "concatenation": halves,
    "getitem": lambda x, y: Rescaled(4 * x, y),
    "list": lambda x, y: list(zip(x, y, strict=True)),
    "dicts": lambda x, y: [{"x": row, "label": label} for row, label in zip(x, y, strict=True)],
    "ragged": lambda x, y: [(row[: FEATURES - k % 3], y[k]) for k, row in enumerate(x)],
}

SHARED_LOADERS = {"in order": lambda: {"batch_size": BATCH}, "drop last": lambda: {"batch_size": 5, "drop_last": True}}
LOADERS = SHARED_LOADERS | {
    "shuffled": lambda: {"batch_size": BATCH, "shuffle": True, "generator": torch.Generator().manual_seed(1)},
    "weighted": lambda: {
        "batch_size": BATCH,
        "sampler": data.WeightedRandomSampler(range(9, 9 + SHARD), 14, generator=torch.Generator().manual_seed(2)),
    },
    "batch sampler": lambda: {"batch_sampler": [range(0, SHARD, 2), range(1, SHARD, 2)]},
}

LOSSES = ("default", "function", "module", "regression", "huber", "multi-label", "penalty", "step", "step with metrics")

GPU_STYLES = ("only the argument", "model moved", "model and data moved")
"""What a script does to train on a GPU. Its training step, if it has one, always moves the batch."""


def choose(seed):
    """One combination. A quarter of them are simple enough for the engines other than the loop."""
    draw = random.Random(seed)
    pick, simple = (lambda values: draw.choice(list(values))), draw.random() < 0.25
    choice = SimpleNamespace(
        seed=seed,
        nodes=pick([1, 3]),
        dtype=pick([torch.float32, torch.float64]),
        model=pick(["linear", "mlp"] if simple else MODELS),
        container=pick(list(CONTAINERS)[:-1] if simple else CONTAINERS),
        per_node=pick([False, True]),
        loss=pick(LOSSES[:2] if simple else LOSSES),
        optimizer=pick(list(PLAIN_OPTIMIZERS)[:4] if simple else PLAIN_OPTIMIZERS | MODEL_OPTIMIZERS),
        scheduler=pick(["none", *SCHEDULERS]),
        form=pick(["functions", "partials"] if simple else ["objects", "objects", "functions", "partials"]),
    )
    loaders = LOADERS if choice.per_node or choice.nodes == 1 else SHARED_LOADERS
    choice.loader = None if simple or draw.random() < 0.6 else pick(loaders)
    engines = ["auto", "stacked", "closed" if choice.model == "linear" else "fast"]
    choice.engine = pick(engines if simple else ["auto"] * 24 + ["loop"] * 6 + engines[1:])
    if seed % 5 == 4:
        choose_spelling(choice, pick)
    choice.workers = pick([0, 1, 2]) if choice.loader else 0
    choice.gpu = pick(GPU_STYLES) if draw.random() < 0.25 and choice.model != "casts" else None  # that calls cpu()
    return choice


def choose_spelling(choice, pick):
    """Turns a combination into one whose model and loss decide whether it is compiled."""
    choice.model, choice.loss = pick(SPELLINGS), pick(["default", "regression", *STANDARD_LOSSES])
    choice.nodes, choice.loader, choice.engine = 3, None, pick(["auto", "auto", "fast"])
    choice.container, choice.optimizer = pick(list(CONTAINERS)[:4]), pick(list(PLAIN_OPTIMIZERS)[:4])
    choice.form = pick(["objects", "functions", "partials"])


def build_model(name, dtype, loss=None):
    with torch.random.fork_rng(devices=[]):
        default = torch.get_default_dtype()
        torch.set_default_dtype(dtype)
        torch.manual_seed(0)
        model = MODELS[name]()
        if loss in STANDARD_LOSSES:
            model = nn.Sequential(model, STANDARD_LOSSES[loss][1]())
        torch.set_default_dtype(default)
    return model


def build_loss(name, model):
    """A function of (output, target)."""
    if name in STANDARD_LOSSES:
        return STANDARD_LOSSES[name][0]()
    return {
        "module": nn.CrossEntropyLoss(label_smoothing=0.2),
        "regression": functional.mse_loss,
        "huber": partial(functional.huber_loss, delta=0.3),
        "multi-label": lambda output, target: functional.binary_cross_entropy_with_logits(output, target.to(output)),
        "penalty": lambda output, target: functional.cross_entropy(output, target) + penalty(model),
    }.get(name, functional.cross_entropy)


def penalty(model):
    return 0.05 * sum(p.square().sum() for p in model.parameters())


def build_step(name, loss, device=None):
    """The body of the loop, with the metrics that gossipsim is expected to report."""

    def step(model, batch):
        x, y = batch.values() if isinstance(batch, dict) else batch
        if device is not None:
            x, y = x.to(device), y.to(device)
        output = model(x)
        results = {"loss": loss(output, y) + (penalty(model) if name.startswith("step") else 0)}
        if name in ("regression", "huber", "mse", "l1", "bce"):
            results["rmse"] = functional.mse_loss(output, y).sqrt()
        elif name not in ("multi-label", "step", "bce with logits"):
            ignored = 1 if name == "nll that ignores a class" else -100
            results["accuracy"] = (output.argmax(1) == y)[y != ignored].double().mean()
        return results

    return step


class Script:
    """The objects of one combination, created anew. The plain loop uses neither its GPU nor its workers."""

    def __init__(self, choice, *, is_plain=False):
        gpu = None if is_plain else choice.gpu
        self.workers = 0 if is_plain else choice.workers
        self.choice, self.model = choice, build_model(choice.model, choice.dtype, choice.loss)
        if gpu in GPU_STYLES[1:]:
            self.model.to("cuda")
        plain = PLAIN_OPTIMIZERS.get(choice.optimizer)
        self.optimizer = plain(self.model.parameters()) if plain else MODEL_OPTIMIZERS[choice.optimizer](self.model)
        schedule, self.schedule_every = SCHEDULERS[choice.scheduler]
        self.scheduler = schedule and schedule(self.optimizer)
        self.loss = build_loss(choice.loss, self.model)
        self.step = build_step(choice.loss, self.loss, gpu and "cuda")
        generator = torch.Generator().manual_seed(choice.seed)
        self.x = torch.randn((choice.nodes + 1) * SHARD, FEATURES, generator=generator, dtype=choice.dtype)
        scores = self.x[:, :CLASSES].clone()
        targets = {
            **dict.fromkeys(("regression", "huber", "mse", "l1"), scores),
            **dict.fromkeys(("bce", "bce with logits"), (scores > 0).to(scores)),
            "multi-label": (scores > 0).long(),
        }
        self.y = targets.get(choice.loss, scores.argmax(1))
        if gpu == GPU_STYLES[2] and not self.workers and choice.container not in ("arrays", "frame"):
            self.x, self.y = self.x.to("cuda"), self.y.to("cuda")
        self.collate = pad if choice.container == "ragged" else None
        self.loaders = [self.loader(k, k + 1, choice.loader) for k in range(choice.nodes)]

    def container(self, first, end):
        """The samples of some shards. The one after those of the nodes is the validation set."""
        rows = slice(first * SHARD, end * SHARD)
        return CONTAINERS[self.choice.container](self.x[rows], self.y[rows])

    def loader(self, first, end, kind=None):
        dataset, rows = self.container(first, end), slice(first * SHARD, end * SHARD)
        dataset = data.TensorDataset(self.x[rows], self.y[rows]) if isinstance(dataset, tuple) else dataset
        options = LOADERS[kind]() | {"num_workers": self.workers} if kind else {"batch_size": SHARD}
        return data.DataLoader(dataset, collate_fn=self.collate, **options)

    def whole_shards(self):
        return [next(iter(self.loader(k, k + 1))) for k in range(self.choice.nodes)]

    def whole_val(self):
        return next(iter(self.loader(self.choice.nodes, self.choice.nodes + 1)))
