"""A configuration with an L1 constraint."""

from tests.helpers import config, spec


def configure(strategy, optimizer="FrankWolfe", dtype="float32", **params):
    ball = spec("gossipsim.optim.constraints.L1", radius=5.0)
    document = config(
        spec("gossipsim.tasks.LassoTask", dim=30),
        "gossipsim.models.Vector",
        spec(f"gossipsim.optim.{optimizer}", constraint=ball, lr=1.0),
        trainer={"steps": 12, "batch_size": None, "dtype": dtype},
        nodes=5,
    )
    return document | {"strategy": spec(f"gossipsim.strategies.{strategy}", **params)}
