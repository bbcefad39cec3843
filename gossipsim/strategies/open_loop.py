"""Step sizes of strategies that take Frank-Wolfe steps themselves."""

from gossipsim.nodes import Nodes
from gossipsim.optim import step_sizes
from gossipsim.optim.step_sizes import OpenLoop, Rule


def parse_open_loop(rule: Rule) -> OpenLoop:
    """The rule as a function of the round t = 0, 1, ...

    Raises:
        ValueError: It is invalid, or depends on more than t.
    """
    parsed = step_sizes.step_size(rule)
    if not isinstance(parsed, OpenLoop):
        raise ValueError(f'step_size must depend only on t, such as "2/(t+2)", got {rule!r}')
    return parsed


def choose_step(nodes: Nodes, rule: OpenLoop, *, is_given: bool) -> float:
    """gamma_t of the current step: by a rule that the strategy was given, or the optimizer's, or else the paper's.

    It is clipped to [0, 1] like that of the optimizer, so that the step stays in the set.
    """
    if is_given:
        return min(max(rule(nodes.step), 0.0), 1.0)
    return nodes.compute_step_size(default=rule)
