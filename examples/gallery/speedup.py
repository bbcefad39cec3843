"""Do n nodes need n times fewer steps?"""

import gossipsim as gs

results = gs.train(
    gs.models.Vector,
    {"class": "gossipsim.tasks.QuadraticTask", "params": {"dim": 40, "condition": 2, "noise": 0.45}},
    nodes=gs.sweep(1, 2, 4, 8, 16),
    topology=gs.sweep("ring", "complete"),
    optimizer="SGD",
    lr=gs.tune(0.04, 0.08, 0.16, 0.32, 0.64),
    steps=150,
    eval_every=2,
    until={"suboptimality": 0.1},
    rank_by="steps_to_suboptimality_0.1",
    within="topology",
)
figure = {"metric": results.rank_by, "over": "network.nodes", "y": {"scale": "log"}}
ideal = {"slope": -1, "name": "ideal slope: 1/n"}
results.plot(figure=figure | {"references": [ideal]}).figure.savefig("speedup.png", dpi=150)
