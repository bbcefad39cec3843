"""Writes the reference pages, from the pydantic models, the commands and the docstrings: ``python docs/generate.py``.

They are committed, so that they can be read where the repository is browsed; a test says when they are out of date.
"""

from __future__ import annotations

import inspect
import json
import re
import sys
import textwrap
from collections.abc import Iterator
from fractions import Fraction
from pathlib import Path
from typing import Any

ROOT = Path(__file__).parents[1]
sys.path.insert(0, str(ROOT))

from docs.docstrings import escape  # noqa: E402
from tests.answers.catalog import Answer, read_answers  # noqa: E402

Schema = dict[str, Any]

KINDS = {
    "local_steps": "Local steps",
    "optimizer": "Optimizers",
    "constraint": "Feasible sets",
    "regularizer": "Regularizers",
    "step_size": "Step sizes of Frank-Wolfe",
    "topology": "Topologies",
    "weights": "Mixing weights",
    "partition": "Partitions",
    "task": "Tasks",
    "model": "Models",
    "attack": "Attacks",
    "compression": "Compressors",
    "links": "Links",
    "duration": "Durations",
    "trainer": "Trainer",
}
"""Kinds of parts that parts.md lists, with the headings. The strategies are in algorithms.md."""

INTRODUCTIONS = {
    "optimizer": "`lr` is the learning rate. `constraint` is a feasible set for all parameters, a list with one set "
    "per parameter, or a function of (name, shape). `stacks` says whether parameters with three or more dimensions are "
    "stacks of matrices (..., outputs, inputs), rather than convolutions; by default, their modules decide. "
    "`Adam` is `torch.optim.Adam`.",
    "constraint": '`radius` is a number above 0, `"auto*V"`, or a function of (name, shape). `k` is an integer >= 1, '
    "or a fraction in (0, 1) of the number of entries. `stacks` is as for [optimizers](#optimizers).",
    "task": "`train_size`, `val_size` and `test_size` are numbers of samples. `seed` generates the data set, and is "
    'independent of the run\'s seed. `val_from` takes the validation images from the published "test" or '
    '"train" images. For downloaded images, the default `train_size` is the maximum.\n\n'
    "`root` defaults to `GOSSIPSIM_DATA`, or a cache folder. Missing files are downloaded, except for FEMNIST. "
    "Variants of MNIST take torchvision's layout, or the four files in another common layout.",
    "model": "`groups` is the number of groups of each GroupNorm, reduced to the greatest common divisor with the "
    "number of channels. null selects BatchNorm.",
}
"""What holds for many parts of a kind. `STATED_ONCE` removes it from their entries."""

STATED_ONCE = (
    # algorithms.head.md
    r"^Optimizer steps between two (exchanges|averagings)( with the server)?, or a rule such as `GrowingSteps`\.",
    r'^"equal" takes (the )?plain means? of the \w+, "samples" weights each .* samples( of its node)?\.$',
    r"^With `network.compression`, each node adds what compression has left out to its next message\.$",
    r"^The all-reduce that replaces the server in traffic and simulated time, as in `AllReduce`\."
    r'( torchrun has the cost of "direct"\.)?',
    r"^Passes of each node over its own shard per round, instead of `local_steps`\. A step .* whole round\.$",
    r"^Start every round with the state of a new optimizer\. By default each node keeps its momentum\.$",
    r"^Fraction of the nodes that take part in a round\.$",
    r"^Replaces SGD with the three parameters above\.",
    r'^The algorithm of both all-reduces in traffic and simulated time, .* cost of "direct"\.$',
    # The introduction of parts.md
    r"^Random seed\.$",
    r"^Number of nodes\.$",
    r"[.;] (Relative paths start|[Aa] relative path starts) in the working directory(?=\.)",
    # INTRODUCTIONS
    r"^Learning rate\.$",
    r"^Whether (weights|a parameter) with three or more dimensions .* modules? decides?\.$",
    r"^Whether parameters with three or more dimensions are stacks of matrices .* rather than convolutions\.",
    r"^Feasible set for all parameters, a list with one set per parameter, or a function of \(name, shape\)\.",
    r'^A number > 0, `"auto\*V"`, or a function of \(name, shape\)\.$',
    r"^An integer >= 1, or a fraction in \(0, 1\) of the number of entries\.$",
    r"^Number of (training|validation|test) (images|samples)\.",
    r"^Size of the (validation|test) set\.$",
    r"^Seed of the data set\. It is independent of the run's seed\.$",
    r" Default: the environment variable GOSSIPSIM_DATA, or a cache folder\.",
    r" (Missing files are|A missing file is) downloaded\.",
    r" in torchvision's layout, or with the four files in another common layout; see idx",
    r"^Groups of each GroupNorm.* greatest common divisor .* null: BatchNorm\.$",
    r"^Number of training images, at most [\d,]+\.$",
    r'^Whether validation images are taken from the published "test" or "train" images\.$',
    # configuration.head.md, and the introduction of gates
    r"^Value of a run( over a setting)?: the last or the best one\.$",
    r'^A number; two for "between"\.$',
    r"^Selects runs, (like `where` of a gate|e\.g\. .*)\.$",
    r"^Parameter -> values to try\. All combinations are run, and `selection` chooses the best\.$",
)
"""Descriptions that an introduction replaces. If a docstring changes, its text appears on the page again."""

IN_FORMULAS = {
    "CHOCO": ("mix_first",),
    "DiLoCo": ("outer_lr", "outer_momentum", "nesterov", "over"),
    "FedFW": ("augmented",),
    "GradientTracking": ("variant", "momentum", "sarah"),
    "KGT": ("outer_lr",),
    "LTADMM": ("penalty",),
    "RobustGossip": ("rule", "nnm"),
    "SCAFFOLD": ("server_lr",),
    "StreamingDiLoCo": ("alpha",),
}
"""Params that the text of their strategy explains by name."""

DESCRIBED_ELSEWHERE = {
    "StreamingDiLoCo": {"[`DiLoCo`](#diloco)": ("outer_lr", "outer_momentum", "nesterov", "outer_optimizer", "over")},
    "FrankWolfe": {"[Step sizes](../algorithms.md#step-sizes)": ("step_size",)},
    "Muon": {"[the formulas](../algorithms.md#muon)": ("nesterov", "adjust_lr")},
    "DatasetTask": {"[`gs.train`](python/train.md)": ("test", "val", "loss", "training_step", "max_length")},
    "FunctionTask": {
        "[`gs.minimize`](python/minimize.md)": ("functions", "data", "constraint", "regularizer", "optimum", "metrics")
    },
    "SupervisedTrainer": {
        "[`gs.train`](python/train.md)": ("device", "initial", "patience", "callbacks", "budget"),
        "[Engines](../speed.md#engines)": ("engine",),
    },
}
"""Part -> link -> the params whose descriptions would repeat the linked text."""

RELATIVES = {"plan": "run", "slurm": "run", "check": "run", "table": "report"}
"""Commands whose options show only how they differ from another one."""

FILLED_IN = re.compile(r"(Number of nodes\.|.*, (provided by|from) the task\.)?")
"""Descriptions of params that add nothing to the introduction of the page of parts."""

PLAIN_TYPE = re.compile(r"string|integer|number|null")
"""Types that a description shows. `gossipsim schema` and error messages give them, with their bounds."""

SHORT_ENTRY = 60
"""An entry of up to this many characters is quicker to read again than to look up."""


def pages() -> dict[str, str]:
    """Path relative to docs/ -> Markdown of every generated page."""
    return {
        "methods.md": methods(),
        "algorithms.md": algorithms(),
        "other_code.md": other_code(),
        "reference/configuration.md": configuration(),
        "reference/commands.md": commands(),
        "reference/parts.md": parts(),
        "reference/warnings.md": warning_names(),
        "reference/compatibility.md": compatibility(),
        "security.md": (ROOT / "SECURITY.md").read_text(),
        "../configs/README.md": builtin_experiments(),
        "../README.md": readme(),
    }


def markdown(text: str) -> str:
    """A docstring as Markdown: indented formulas are code already, roles become code, "Source:" stands out."""
    from gossipsim.spec.config.params_schema import strip_markup

    text = re.sub(r":\w+:`~?(?:[\w.]+\.)?(\w+)`", r"`\1`", text)
    text = re.split(
        r"^(?:Args|Raises|Returns|Attributes|Notes|Example|Examples):$", strip_markup(text), flags=re.MULTILINE
    )[0]
    text = re.sub(r"\n>>> .*", "", text, flags=re.DOTALL)
    text = re.sub(r"^(Sources?): ", r"**\1.** ", text, flags=re.MULTILINE)
    lines = []
    for line in text.strip().splitlines():
        formula = line.startswith("    ") or line.lstrip().startswith("|")
        lines.append(line if formula else escape(line))
    return "\n".join(lines)


PART_BEGINS = "<!-- This part is written by docs/generate.py. -->"
PART_ENDS = "<!-- End of the generated part. -->"


def _replace_generated_part(page: str, text: str) -> str:
    """A page that is written by hand, with this text between its two marks."""
    above, rest = (ROOT / "docs" / page).read_text().split(PART_BEGINS)
    _, below = rest.split(PART_ENDS)
    return f"{above}{PART_BEGINS}\n\n{text}\n\n{PART_ENDS}{below}"


# Methods

CHOICE = {
    "Start here": {
        "LocalThenGossip": "First choice if the nodes have similar data. With `local_steps` > 1 it is local SGD.",
        "LocalAndGossip": "D-PSGD (DGD), the baseline of most papers. Sends parameters while it computes gradients.",
        "GradientTracking": "First choice if the nodes have different data, and for Scion.",
        "AllReduce": "Centralized baseline: every node steps with the mean of all gradients.",
        "LocalOnly": "Baseline without communication: every node trains alone.",
    },
    "Different data, one exchange per round": {
        "EXTRA": "Half the traffic of gradient tracking.",
        "ExactDiffusion": "Like `EXTRA`, but stable for larger step sizes.",
        "D2": "Like `ExactDiffusion`, but mixes faster.",
        "RelaySGD": "Trees. Relays messages through the tree instead of averaging them.",
    },
    "Constraints and regularizers": {
        "DeFW": "First choice for Frank-Wolfe: gradient tracking that also mixes the first gradient.",
        "DeMuon": "The same for Muon, with an optional momentum.",
        "NIDS": "First choice with a regularizer or a cheap projection. Its step size does not depend on the graph.",
        "PGEXTRA": "The proximal form of `EXTRA`, a common baseline.",
        "DstoFW": "Frank-Wolfe on finite sums, with variance reduction. Most steps use only a part of the samples.",
        "FedFW": "Frank-Wolfe with a server. Nodes upload only a vertex or a rank-one atom.",
    },
    "Fewer or smaller messages": {
        "KGT": "Gradient tracking with local steps: SCAFFOLD over a graph.",
        "LTADMM": "ADMM with its inner minimization replaced by local steps. Half the traffic of `KGT`.",
        "Scaffnew": "ProxSkip: local steps until a coin flip triggers an exchange. For ill-conditioned problems.",
        "DiLoCo": "Language models with many local steps. A server applies Nesterov momentum to the averaged updates.",
        "StreamingDiLoCo": "DiLoCo that sends one fragment of the model at a time, while training continues.",
        "CHOCO": "Compressed messages. Preserves the mean of the nodes with every compressor.",
        "PowerSGD": "Narrow links with little latency: an all-reduce of low-rank factors.",
        "MoTEF": "Compressed messages and different data. Without momentum it is `BEER`.",
        "Teleportation": "Very many nodes that can all connect. Only a few are active in each round.",
    },
    "Momentum": {
        "DmSGD": "Local momentum, the usual baseline. Has the bias of D-SGD with step size eta / (1 - momentum).",
        "DecentLaM": "Momentum that adds no bias to D-SGD.",
        "QGDSGDm": "Momentum of the averaged updates, for different data. Adds no bias to D-SGD.",
    },
    "Special graphs": {
        "PushSum": "Directed graphs, with `Push` weights.",
        "PushDIGing": "Directed graphs and different data: gradient tracking with `Push` weights.",
        "CECA": "Exact averaging with one peer per round, for any number of nodes. Use the topology `CECA`.",
        "MultiGossip": "Slowly mixing graphs: several exchanges per round, with optional Chebyshev acceleration.",
        "OPAPC": "Accelerated, for ill-conditioned, strongly convex problems. Uses Chebyshev gossip.",
        "GossipThenLocal": "Combine-then-adapt, to compare with papers on diffusion.",
    },
    "Slow or unreliable nodes": {
        "ADPSGD": "Stragglers. Asynchronous: each node averages with one neighbor as soon as its gradient is ready.",
        "FedBuff": "An asynchronous server, which waits for no client. Also asynchronous SGD and asynchronous DiLoCo.",
        "StaleGossip": "Studies of delay: parameters arrive up to `max_delay` rounds late.",
        "RandomParticipation": "A random subset of the nodes takes part in each round.",
    },
    "Byzantine nodes": {
        "ClippedGossip": "Any graph. Limits how far each neighbor can move a node.",
        "RobustGossip": "Dense graphs and similar data: a trimmed mean, a median or `Krum` of each neighborhood.",
    },
    "With a server": {
        "FedAvg": "Federated baseline.",
        "FedProx": "Federated baseline for many local steps on different data. A proximal term limits their drift.",
        "SCAFFOLD": "Federated learning with different data. Control variates correct the drift of local steps.",
    },
}
"""Purpose -> strategy -> when to use it. The other columns of the table follow from the strategies' claims."""

CONNECTED = frozenset({"connected"})
"""The page says once that all methods over a graph need this."""

MANY = 10
"""Local steps, to see whether a claim only holds for one."""


def methods() -> str:
    """docs/methods.md, with the table for choosing a method."""
    return _replace_generated_part("methods.md", "\n".join(_choice()))


def _choice() -> Iterator[str]:
    from gossipsim.spec.config.builtin_parts import list_builtin_parts

    parts = {part.name: part for part in list_builtin_parts("strategy") if part.ours}
    if differ := parts.keys() ^ {name for group in CHOICE.values() for name in group}:
        raise ValueError(f"CHOICE and the strategies differ in {', '.join(sorted(differ))}")
    yield "| method | use it for | exact | exact with Muon, Scion, Frank-Wolfe | needs | sends per round |"
    yield "|---|---|---|---|---|---|"
    for purpose, group in CHOICE.items():
        yield f"| **{purpose}** | | | | | |"
        for name, use in group.items():
            promises = " | ".join(_promises(parts[name]))
            yield f"| [`{name}`](algorithms.md#{name.lower()}) | {use} | {promises} |"


def _promises(part: Any) -> tuple[str, str, str, str]:
    """Exactness, the same with Muon, Scion and Frank-Wolfe, requirements, and traffic."""
    claims = _default_claims(part)
    exact = _WORDS[claims.exact]
    if "local_steps" in inspect.signature(part.target).parameters and part.name != "CHOCO":
        exact = exact if _default_claims(part, local_steps=MANY).exact == claims.exact else "if `local_steps` = 1"
    needs = [need.replace("_", " ") for need in sorted(claims.needs - CONNECTED)]
    needs += [] if claims.lambda_min is None else [f"lambda_min > {Fraction(claims.lambda_min).limit_denominator(100)}"]
    traffic = "nothing" if claims.over == "none" else _traffic(claims)
    return exact, _WORDS[claims.exact_lmo], ", ".join(needs) or "any graph", traffic


def _traffic(claims: Any) -> str:
    """What a node sends in a round, by default to each neighbor. An average if it is random."""
    to = {"graph": "", "complete": " to every node", "server": " to a server"}[claims.over]
    if claims.over == "complete" and claims.messages is not None:
        return "1 row to each active neighbor and to a successor"
    if claims.collective is not None and claims.compressor is not None:
        return "low-rank factors, in 2 all-reduces"
    if claims.fragments or claims.sends_atoms:
        return f"{'part of a row' if claims.fragments else '1 atom'}{to}"
    if claims.count_sends is not None:
        return f"1 or more rows{to}, depending on the graph"
    if claims.over == "graph" and claims.messages is not None:
        nodes, edges = 10, 40
        if claims.messages(nodes, edges) == claims.messages(nodes, 2 * edges):
            return f"{claims.messages(nodes, edges) / nodes:g} rows in all"
        return f"{claims.messages(nodes, edges) / edges:g} rows{to} on average"
    return f"{claims.sends} row{'s' * (claims.sends != 1)}{to}"


_WORDS = {True: "yes", False: "no", None: "not known"}


def _default_claims(part: Any, **params: Any) -> Any:
    """The claims of a strategy with its default params, but for those given."""
    from gossipsim.compression import TopK
    from gossipsim.strategies.strategy import claims_of

    return claims_of(part.target(TopK(k=1)) if part.name == "CHOCO" else part.target(**params))


# Algorithms

CONVENTIONS = {
    r" One node(:[^.]*plain optimizer|: the cited methods?| exchanges nothing(: one empty round)?)\.": "",
    r"Exact under heterogene(ity|ous data)": "The method is exact",
    r"Biased under heterogeneous data": "The method is biased",
    r"(?<=exact) under heterogeneity": "",
    r"optimizers that are linear in the gradient": "linear optimizers",
    r"optimizers that normalize the direction": "normalizing optimizers",
    r" \(equal curvature h(, symmetric W)?\)": "",
    r" eta is (each|the) optimizer's learning rate(; the optimizer itself never steps)?\.": "",
    r" The optimizer never steps\.": "",
    r"For a set, the proximal step is the projection\.\s*": "",
    r" In a network it needs gradient tracking( if the nodes' data differ)?, like `?\w+`?\.": "",
    r", which may differ from the paper(?=\.)": "",
    r" Ignores topology and weights\.": "",
    r"The step has a compiled copy .*? lists the copied methods\.\s*": "",
}
"""Phrase of the docstrings -> its short form, which algorithms.head.md explains. A blank also matches a line break."""


def algorithms() -> str:
    """The introduction, then a section per strategy, with its formulas, params and sources."""
    from gossipsim.spec.config.builtin_parts import list_builtin_parts

    head = (ROOT / "docs" / "algorithms.head.md").read_text()
    answers = read_answers()
    strategies = find_checked_parts(answers, "strategy")
    checked_modules = _find_checked_modules(answers)
    sections = [head.strip()]
    owners: dict[str, str] = {}
    for part in (part for part in list_builtin_parts("strategy") if part.ours):
        text = _apply_conventions(_omit_own_name(markdown(_strategy_text(part)), part.name))
        description, label, sources = text.partition("**Source")
        params = _list_params(_params(part), f"[`{part.name}`](#{part.name.lower()})", owners)
        sections += [f"## {part.name}", description.strip(), "\n".join(params).strip(), label + sources]
        if part.name in strategies:
            sections.append(_name_projects(strategies[part.name]))
    for title, modules in _MORE.items():
        sections.append(f"## {title}")
        for heading, module in modules.items():
            text = _omit_own_name(markdown(_module_text(module)), heading)
            sections += [f"### {heading}", _apply_conventions(text)]
            if module in checked_modules:
                sections.append(_name_projects(checked_modules[module]))
    return "\n\n".join(filter(None, sections)) + "\n"


def _apply_conventions(text: str) -> str:
    for phrase, short_form in CONVENTIONS.items():
        text = re.sub(phrase.replace(" ", r"\s+"), short_form, text, flags=re.DOTALL)
    description, label, sources = text.partition("**Source")
    return description + label + _shorten_sources(sources)


AUTHORS = re.compile(r"\b([A-Z][\w-]*[a-z])(, (El )?[A-Z][\w-]*[a-z])+(,| and| &) [A-Z][a-z]+( y Arcas)?(?=,)")
"""Three or more authors."""


def _shorten_sources(sources: str) -> str:
    """References by first author, venue and year. A title stays if there is no venue, or `gossipsim cite` lacks it."""
    bibliography = _letters((ROOT / "gossipsim/results/report/citations/entries.bib").read_text())
    sources = AUTHORS.sub(r"\1 et al.", " ".join(sources.split()))
    for title in re.findall(r'"[^"]+", (?!\d)', sources):
        if _letters(title) in bibliography:
            sources = sources.replace(title, "")
    return textwrap.fill(sources, 120, break_long_words=False, break_on_hyphens=False)


def _letters(text: str) -> str:
    return re.sub(r"[^a-z0-9]", "", text.lower())


def _omit_own_name(text: str, name: str) -> str:
    """A summary without an opening such as "A ring:", if that only repeats the heading."""
    opening, _, rest = text.partition(": ")
    words = re.sub(r"^An? |^The | (weights|graph)$", "", opening)
    is_prose = re.match(r"(a|[a-z-]{2,}) \w", rest)
    # A spelling with a hyphen, such as K-GT, stays for the search.
    if not is_prose or words.replace(" ", "").lower() != name.replace(" ", "").replace("_", "").lower():
        return text
    return rest[0].upper() + rest[1:]


_MORE = {
    "Frank-Wolfe, Muon, Scion": {
        "Frank-Wolfe": "gossipsim.optim.frank_wolfe",
        "Stochastic Frank-Wolfe": "gossipsim.optim.stochastic_frank_wolfe",
        "AdaGrad with Frank-Wolfe steps": "gossipsim.optim.adagrad_frank_wolfe",
        "Projected SGD": "gossipsim.optim.projected_sgd",
        "Muon": "gossipsim.optim.muon",
        "Scion": "gossipsim.optim.scion",
        "Step sizes": "gossipsim.optim.step_sizes",
    },
    "Graphs with an algorithm of their own": {
        "Base-(k+1) and hyper-hypercubes": "gossipsim.network.periodic",
        "EquiTopo": "gossipsim.network.equitopo",
        "MATCHA": "gossipsim.network.matcha",
        "Pairwise gossip": "gossipsim.network.pairwise",
        "CECA": "gossipsim.network.ceca",
        "Fastest weights": "gossipsim.network.fastest",
    },
    "Unreliable networks": {"Links": "gossipsim.network.links"},
    "Compression": {
        "Compressors": "gossipsim.compression.compressor",
        "Sparsification": "gossipsim.compression.sparsification",
        "Quantization": "gossipsim.compression.quantization",
        "Low rank": "gossipsim.compression.low_rank",
        "Per layer": "gossipsim.compression.per_layer",
    },
}


def _strategy_text(part: Any) -> str:
    """The text of its module, or its own if it is a variant with its own source."""
    is_variant = any(base.__module__ == part.target.__module__ for base in getattr(part.target, "__bases__", ()))
    return part.text if is_variant and "Source:" in part.text else part.module_text


def _module_text(module: str) -> str:
    from importlib import import_module

    return inspect.getdoc(import_module(module)) or ""


# Comparisons with other code


def find_checked_parts(answers: list[Answer], kind: str) -> dict[str, set[str]]:
    """Name of a part of this kind -> the repositories with an equal answer."""
    from gossipsim import strategies

    repositories: dict[str, set[str]] = {}
    for answer in answers:
        subject_kind, name = answer.subject
        if answer.differs or subject_kind != kind:
            continue
        if kind == "strategy" and inspect.isfunction(getattr(strategies, name)):  # a name from papers, such as DGD
            name = type(getattr(strategies, name)()).__name__
        repositories.setdefault(name, set()).add(answer.repository)
    return repositories


def _find_checked_modules(answers: list[Answer]) -> dict[str, set[str]]:
    """Module of optimizers or graphs -> the repositories with an equal answer."""
    from gossipsim import network, optim

    modules: dict[str, set[str]] = {}
    for kind, package in (("optimizer", optim), ("topology", network)):
        for name, repositories in find_checked_parts(answers, kind).items():
            modules.setdefault(getattr(package, name).__module__, set()).update(repositories)
    return modules


def _name_projects(repositories: set[str]) -> str:
    return f"**Checked against** {escape(', '.join(sorted(repositories, key=str.lower)))}."


def count_answers(answers: list[Answer]) -> str:
    """A sentence with the counts of the equal answers."""
    equal = [answer for answer in answers if not answer.differs]
    projects = {answer.repository for answer in equal}
    counts = {kind: len(find_checked_parts(answers, kind)) for kind in ("strategy", "optimizer", "topology")}
    return (
        f"{counts['strategy']} algorithms, {counts['optimizer']} optimizers and {counts['topology']} graphs "
        f"match the code of {len(projects)} other projects in {len(equal)} comparisons"
    )


def other_code() -> str:
    """docs/other_code.md, with the counts."""
    return _replace_generated_part("other_code.md", f"Up to rounding, {count_answers(read_answers())}.")


def readme() -> str:
    """README.md, with the number of algorithms that match other code."""
    label = "- **The baselines agree with other implementations.** "
    above, rest = (ROOT / "README.md").read_text().split(label)
    _, below = rest.split("\n", 1)
    algorithms = len(find_checked_parts(read_answers(), "strategy"))
    return f"{above}{label}We checked {algorithms} of these algorithms against the code of other projects.\n{below}"


# Parts


def parts() -> str:
    """A section per kind, a heading per class."""
    from gossipsim.spec.config.builtin_parts import list_builtin_parts

    lines = [
        "# Parts",
        "",
        "A configuration can name these built-in parts, or any other importable class or function, such as those of",
        "`torch.optim`, `torch.optim.lr_scheduler` and networkx.",
        "",
        "A run fills in the number of nodes (`n` or `nodes`), and a model's `input_shape` and `num_classes`. These are",
        "listed only if they have a special meaning. `seed` is a random seed. Relative paths start in the working",
        "directory. `gossipsim schema` has the exact types and ranges.",
        "",
        "## Strategies",
        "",
        "[Algorithms](../algorithms.md) has the strategies and their parameters.",
        "",
    ]
    for kind, title in KINDS.items():
        ours = [part for part in list_builtin_parts(kind) if part.ours]
        (package,) = {part.path.rpartition(".")[0] for part in ours}
        lines += [f"## {title}", "", f"Package: `{package}`. {INTRODUCTIONS.get(kind, '')}".strip(), ""]
        owners: dict[str, str] = {}
        for part in ours:
            # MkDocs numbers the anchors of equal headings, as for the set and the regularizer L1.
            namesakes = sum(line.lower() in (f"## {part.name.lower()}", f"### {part.name.lower()}") for line in lines)
            anchor = f"{part.name}_{namesakes}" if namesakes else part.name
            summary = markdown(part.text or part.module_text).split("\n\n")[0]
            lines += [f"### {part.name}", "", _omit_own_name(summary, part.name), ""]
            lines += _list_params(_params(part), f"[`{part.name}`](#{anchor.lower()})", owners)
    return "\n".join(lines)


def _list_params(entries: dict[str, str], link: str, owners: dict[str, str]) -> list[str]:
    """The entries of a part. Params with the same description, or without one, share a line.

    `owners` collects the link to the first part with each entry, for later parts to use.
    """
    heads_by_text: dict[str, list[str]] = {"": []}
    for name, entry in entries.items():
        head, _, text = entry.removeprefix("- ").partition(": ")
        owner = owners.setdefault(entry, link)
        if text and owner != link and len(entry) > SHORT_ENTRY:
            head = f"`{name}`"
            text = f"see {owner}."
        heads_by_text.setdefault(text, []).append(head)
    lines = [f"- {', '.join(heads)}: {text}".removesuffix(": ") for text, heads in heads_by_text.items() if heads]
    return [*lines, ""] if lines else []


def _omit_shared_options(name: str, sections: dict[str, list[str]]) -> list[str]:
    """The lines of a command's section. Options that its relative has word for word are only named."""
    lines = sections[name]
    if name not in RELATIVES:
        return lines
    relative = RELATIVES[name]
    # A default is code if the option has it, and plain text if the help states it.
    options = {line.replace("`", "") for line in sections[relative] if line.startswith("- `")}
    shared = [line for line in lines if line.replace("`", "") in options]
    names = ", ".join(line.removeprefix("- ").partition(":")[0] for line in shared)
    own = [line for line in lines if line not in shared]
    return [*own, f"- {names}: see [`{relative}`](#{relative})."]


def _params(part: Any) -> dict[str, str]:
    """The entry of each param, by its name."""
    from gossipsim.spec.config.params_schema import build_params_schema

    schema = build_params_schema(part) or {}
    links = {name: link for link, names in DESCRIBED_ELSEWHERE.get(part.name, {}).items() for name in names}
    entries = {}
    for name, field in schema.get("properties", {}).items():
        text = re.sub(r"^(a|[a-z]{3,})(?= )", lambda word: word[0].capitalize(), field.get("description", ""))
        is_required = name in schema.get("required", [])
        is_filled_in = name in part.offered and not is_required and "default" not in field
        if is_filled_in and FILLED_IN.fullmatch(text):
            continue
        if name in links:
            head = _format_field(name, {"default": field.get("default")}, "", is_required=is_required)
            entries[name] = f"{head}: see {links[name]}."
        elif name in IN_FORMULAS.get(part.name, ()):
            entries[name] = _format_field(name, field, "", is_required=is_required)
        else:
            entries[name] = _format_field(name, field, text, is_required=is_required)
    return entries


def _format_field(name: str, field: Schema, text: str, *, is_required: bool) -> str:
    """The entry of a param or a key. It has the type, unless the default or the text shows it."""
    default = _default(field)
    kind = _type(field) if default else re.sub(r"( or |^)null", "", _type(field))
    own_text = text
    for pattern in STATED_ONCE:
        own_text = re.sub(pattern, "", own_text).strip()
    # An introduction that replaces the first sentence also gives the type.
    is_introduced = own_text.split()[:1] != text.split()[:1]
    if _repeats_name(own_text, name):
        own_text = ""
    notes = []
    if not is_introduced and not _is_evident(kind, default, text):
        notes.append(kind)
    if is_required:
        notes.append("required")
    entry = f"- `{name}={default}`" if default else f"- `{name}`"
    if notes:
        entry += f" ({'; '.join(notes)})"
    return f"{entry}: {escape(own_text)}" if own_text else entry


def _repeats_name(text: str, name: str) -> bool:
    """Whether a description is only the name in a sentence, such as "Number of rows." for `rows`."""
    words = set(re.findall(r"[^\s.,]+", text.lower()))
    return words <= {"number", "of", "the", *name.lower().split("_")}


def _is_evident(kind: str, default: str, text: str) -> bool:
    """Whether a type is plain, or the default or the description shows each of its alternatives."""
    if _is_plain(kind):
        return True
    if kind == "boolean":
        return bool(default) or text.startswith("Whether")
    if re.fullmatch(r"(integer|number) in \S+ \S+", kind):
        return bool(default)
    for alternative in re.split(r", (?=`)| or ", kind):
        word = re.escape(re.sub(r"^an? |^(integer|number) (?=in )", "", alternative.strip('`"')))
        if alternative.startswith("`"):
            pattern = rf'"{word}"|\b{word}: '
        else:
            pattern = rf"\b{word}"
        if not _is_plain(alternative) and not re.search(pattern, text, flags=re.IGNORECASE):
            return False
    return True


def _is_plain(kind: str) -> bool:
    return not kind or all(PLAIN_TYPE.fullmatch(alternative) for alternative in kind.split(" or "))


def _default(field: Schema) -> str:
    value = field.get("default")
    if value is None or value == []:
        return ""
    return value.get("class", "") if isinstance(value, dict) else json.dumps(value)


def _type(schema: Schema) -> str:
    """A JSON Schema in a few words."""
    if "$ref" in schema:
        name = schema["$ref"].removeprefix("#/$defs/")
        if name.endswith("_object"):
            return _value(name.removesuffix("_object"))
        return "a spec" if name in ("Spec", "OptimizerSpec", "ScheduleSpec") else f"[{name}](#{name.lower()})"
    if "enum" in schema:
        return ", ".join(f"`{json.dumps(value)}`" for value in schema["enum"])
    if "const" in schema:
        return f"`{json.dumps(schema['const'])}`"
    if "anyOf" in schema:
        return " or ".join(dict.fromkeys(filter(None, map(_type, schema["anyOf"]))))
    if "then" in schema:
        inside = json.dumps(schema["then"])
        kinds = [_value(kind) for kind in sorted(set(re.findall(r"defs/(\w+?)_object", inside)))]
        others = [_type(each) for each in schema.get("else", {}).get("anyOf", [])]
        return " or ".join(sorted([*others, *kinds], key=lambda each: each == "null"))
    if "prefixItems" in schema:
        return f"[{', '.join(map(_type, schema['prefixItems']))}]"
    if schema.get("type") == "array":
        items = _type(schema.get("items", {}))
        return "list" if _is_plain(items) or items == "list" else f"list of {_plural(items)}"
    if schema.get("type") == "object":
        inside = _type(schema["additionalProperties"]) if isinstance(schema.get("additionalProperties"), dict) else ""
        return "object" if _is_plain(inside) or "list" in inside else f"object of {_plural(inside)}"
    from gossipsim.spec.annotations import format_range

    bounds = format_range(schema)
    return f"{schema.get('type', '')}{bounds if bounds.startswith(' in ') else ''}"


def _value(kind: str) -> str:
    from gossipsim.spec.kinds import KINDS

    return KINDS[kind].noun


def _plural(text: str) -> str:
    """
    >>> _plural("a spec"), _plural("[Gate](#gate)")
    ('specs', '[Gate](#gate)')
    """
    return re.sub(r"\b(?:an? )?(string|integer|number|list|spec|feasible set)\b", r"\1s", text)


# Compatibility


def compatibility() -> str:
    """docs/reference/compatibility.md, with what strategies and engines support, and the settings that conflict."""
    sections = [
        "## Strategies",
        "A strategy supports a setting if its [claims](../extend.md#a-strategy) meet these conditions. "
        "The built-in strategies are listed for their default params. Other strategies refuse these settings:",
        _strategy_support(is_fatal=True),
        "Other strategies ignore these, with a warning:",
        _strategy_support(is_fatal=False),
        "[Methods](../methods.md#choose-an-algorithm) lists what each one needs from the graph.",
        "## Conflicting settings",
        _conflicts(is_fatal=True),
        "These combinations get a warning.",
        _conflicts(is_fatal=False),
        "## Engines",
        "The [engine](../speed.md#engines) `loop` supports everything. `auto` selects another one only if it supports "
        "all features of the run, implements all operations of the model, and agrees with PyTorch in a trial. "
        "*On request* means that the engine must be set by name, which `stacked` always must on a CPU. "
        "A name without brackets covers all its forms.",
        _engine_support(),
    ]
    return _replace_generated_part("reference/compatibility.md", "\n\n".join(sections))


def _table(header: list[str], rows: list[list[str]]) -> str:
    return "\n".join(f"| {' | '.join(cells)} |" for cells in (header, ["---"] * len(header), *rows))


def _strategy_support(*, is_fatal: bool) -> str:
    """A row for each condition on the claims, with all settings that depend on it."""
    from gossipsim.spec.config.builtin_parts import list_builtin_parts
    from gossipsim.trainers.algorithm.rules import RULES, Unless

    claims = {f"`{part.name}`": _default_claims(part) for part in list_builtin_parts("strategy") if part.ours}
    settings: dict[tuple[str, str], list[str]] = {}
    for row in RULES:
        if not isinstance(row.cause, Unless) or row.is_fatal != is_fatal:
            continue
        supported = [name for name in claims if row.cause.is_met(claims[name])]
        others = [name for name in claims if name not in supported]
        if not others:
            names = "all"
        elif len(others) < len(supported):
            names = f"all except {', '.join(others)}"
        else:
            names = f"only {', '.join(supported)}"
        settings.setdefault((names, row.cause.claim), []).append(row.setting.name)
    rows = [["; ".join(names), *support] for support, names in settings.items()]
    return _table(["settings", "built-in strategies", "claims"], rows)


def _conflicts(*, is_fatal: bool) -> str:
    from gossipsim.trainers.algorithm.rules import RULES, Setting

    causes: dict[str, list[str]] = {}
    for row in RULES:
        if isinstance(row.cause, Setting) and row.is_fatal == is_fatal:
            causes.setdefault(row.setting.name, []).append(row.cause.name)
    header = ["setting", "refused with" if is_fatal else "has no effect with"]
    return _table(header, [[name, "; ".join(others)] for name, others in causes.items()])


def _engine_support() -> str:
    from gossipsim.engines import support

    engines = {
        "traces of `loop`": support.TRACED,
        "`closed`": support.CLOSED,
        "`fast` (compiled)": support.COMPILED_LOOP,
        "`fast` (kernels)": support.CONVOLUTIONAL,
        "`stacked`": support.STACKED,
        "`functions`": support.FUNCTIONS,
    }
    features: dict[tuple[str, str], list[str]] = {}
    for feature in support.Feature:
        always = [name for name, engine in engines.items() if feature in engine.always]
        on_request = [name for name, engine in engines.items() if feature in engine.on_request and name not in always]
        features.setdefault((_join_engines(always) or "none", _join_engines(on_request)), []).append(feature.value)
    rows = [["; ".join(names), *supporters] for supporters, names in features.items()]
    return _table(["features", "engines besides the plain `loop`", "on request"], rows)


def _join_engines(names: list[str]) -> str:
    """An engine's name alone stands for both of its forms."""
    return re.sub(r"(`\w+`) \(\w+\), \1 \(\w+\)", r"\1", ", ".join(names))


# Configuration


def configuration() -> str:
    """The keys of an experiment, from the pydantic models."""
    from gossipsim.spec.config import experiment_schema

    schema = experiment_schema()
    text = (ROOT / "docs" / "reference" / "configuration.head.md").read_text()
    lines = [text, "## Experiment", "", *_keys(schema), ""]
    spec_keys = list(_keys(schema["$defs"]["Spec"]["anyOf"][1]))
    for name, each in schema["$defs"].items():
        fields = each["anyOf"][1] if "anyOf" in each else each
        keys = list(_keys(fields))
        if name != "Spec" and set(spec_keys) <= set(keys):
            keys = ["- The keys of a [spec](#spec).", *(key for key in keys if key not in spec_keys)]
        lines += [f"## {name}", "", escape(fields.get("description", "")), "", *keys, ""]
    return "\n".join(lines)


def _keys(schema: Schema) -> Iterator[str]:
    for key, field in schema.get("properties", {}).items():
        text = field.get("description", "")
        section = re.search(r"\[(\w+)\]\(#", _type(field))
        if section and section[1].lower() in key and key not in ("network", "metrics"):
            # The section of `gates`, for example, begins with the same sentence.
            text = text.partition(". ")[2]
        yield _format_field(key, field, text, is_required=key in schema.get("required", []))


# Built-in experiments


def builtin_experiments() -> str:
    """configs/README.md, with the `description` of each experiment file."""
    from gossipsim.spec.config.shipped import group_builtin_experiments, read_description

    sections = [
        "<!-- This page is written by docs/generate.py, from the `description` of each file. -->",
        "# Built-in experiments",
        "Run an experiment by its name, from any folder:",
        "```bash\ngossipsim run pruning\n```",
        "`gossipsim run` lists the names. `gossipsim plan NAME` estimates the time and memory of an experiment, and\n"
        "`gossipsim reproduce NAME` compares the results with [the paper's claims](../docs/papers.md).\n"
        "[Configuration](../docs/reference/configuration.md) explains the keys of the files.",
        "[`tasks/`](tasks) has the tasks, models and optimizers that experiments include with `task_dirs`.\n"
        "[`results/`](results) has the stored results of the studies: try `gossipsim table builtin:optimizers_mnist`.",
    ]
    for heading, files in group_builtin_experiments().items():
        rows = []
        for file in files:
            description = escape(read_description(file))
            description = re.sub(r"docs/\S+\.md", _link_to_manual, description)
            rows.append([f"[`{file.stem}`]({file.parent.name}/{file.name})", description])
        sections += [f"## {heading}", _table(["name", "description"], rows)]
    return "\n\n".join(sections) + "\n"


def _link_to_manual(escaped_path: re.Match[str]) -> str:
    path = escaped_path[0].replace("\\", "")
    return f"[`{path}`](../{path})"


SEE_MESSAGE = re.compile(
    r"Follow its text\.|(Start them|Change the order of calls) as the message says\."
    r"|(Remove the cause|Check the function) that the message names\."
)
"""Remedies that only refer to the message."""


def warning_names() -> str:
    """A section per warning."""
    from gossipsim.utils.warning_names import WARNINGS

    sections = [
        "# Warnings",
        "A warning's message gives the details, and ends with its name in brackets. "
        "[`ignore_warnings`](../debugging.md#silence-a-known-warning) takes these names.",
    ]
    for name, (meaning, remedy) in sorted(WARNINGS.items()):
        sections += [f"## {name}", meaning if SEE_MESSAGE.fullmatch(remedy) else f"{meaning} {remedy}"]
    return "\n\n".join(sections) + "\n"


# Commands


USUAL_HELP = (
    "Print JSON.",
    "Experiment directory (exp_0001), or a workflow directory for its last used experiment.",
)
"""Help texts that the introduction of the page replaces."""


def commands() -> str:
    """The commands and their options, from the typer application."""
    import typer

    from gossipsim.cli import app

    group = typer.main.get_command(app)
    lines = [
        "# Commands",
        "",
        "`gossipsim COMMAND --help` also explains its output. `python -m gossipsim` is `gossipsim`, and",
        "`python -m gossipsim.runner --config CONFIG` is `gossipsim run CONFIG`, under torchrun too.",
        "",
        "The exit code is 0 for success, 1 if a run or a gate failed, 2 for bad usage or a bad configuration, and",
        "130 after an interrupt.",
        "",
        "`--json` prints JSON. `DIRECTORY` is an experiment directory (exp\\_0001), or a workflow directory",
        "for its last used experiment.",
        "",
    ]
    sections = {name: list(_command(name, command)) for name, command in group.commands.items()}  # type: ignore[attr-defined]
    for name in sections:
        lines += [f"## {name}", "", *_omit_shared_options(name, sections), ""]
    return "\n".join(lines)


def _command(name: str, command: Any) -> Iterator[str]:
    first = inspect.cleandoc(command.help or "").partition("\n")[0]
    what, _, example = first.rpartition(": ")
    if not what:
        what, example = example, f"gossipsim {name}"
    yield f"{escape(what)}."
    yield ""
    yield f"```bash\n{example}\n```"
    yield ""
    for param in command.params:
        if getattr(param, "hidden", False):
            continue
        if param.name == "help":
            continue
        names = [param.name.upper()] if param.param_type_name == "argument" else param.opts
        entry = f"- {', '.join(f'`{name}`' for name in names)}"
        if param.help not in USUAL_HELP:
            entry += f": {escape(param.help or '')}"
        if param.default and not callable(param.default) and str(param.default) != ".":
            entry += f" Default: `{param.default}`."
        yield entry


if __name__ == "__main__":
    for name, page in pages().items():
        (ROOT / "docs" / name).write_text(page)
