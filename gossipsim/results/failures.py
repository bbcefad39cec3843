"""Why a run has diverged or failed, and where. The terminal and the report use the same words."""

from gossipsim.results.cells import Run


def describe_divergence(node: int | None, step: int, cause: str | None = None) -> str:
    """The origin of a divergence. `cause` is the node's first value that was not finite.

    >>> describe_divergence(3, 6, "loss"), describe_divergence(None, 6)
    ('node 3 is not finite from step 6 on, first in its loss', 'losses have exploded by step 6')
    """
    if node is None:
        return f"losses have exploded by step {step}"
    text = f"node {node} is not finite from step {step} on"
    return f"{text}, first in its {cause}" if cause else text


def explain_failure(run: Run) -> str:
    """The step, the cause and, if known, the node at which a run has diverged or ended with an error; otherwise ""."""
    if run.error:
        return _explain_error(run)
    if run.status != "diverged":
        return ""
    origin = run.summary.get("diverged")
    if origin is None:  # as in the user's own loop
        return f"the run had diverged by step {_find_last_step(run)}"
    if origin["step"] == 0:
        place = "any node" if origin["node"] is None else f"node {origin['node']}"
        return f"the first evaluation, at step 0, is not finite on {place}"
    return describe_divergence(origin["node"], origin["step"], run.summary.get("divergence_cause"))


def _explain_error(run: Run) -> str:
    error = run.error or {}
    places = [f"{noun} {error[noun]}" for noun in ("node", "rank") if error.get(noun) is not None]
    if error.get("step") is not None:
        places.append(f"after step {error['step']}")
    elif run.history or run.steps:
        places.append(f"last record at step {_find_last_step(run)}")
    message = str(error.get("message", ""))
    return f"{message} ({', '.join(places)})" if places else message


def _find_last_step(run: Run) -> int:
    return max((record["step"] for record in [*run.history[-1:], *run.steps[-1:]]), default=0)
