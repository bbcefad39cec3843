"""The decentralized algorithm of a run, whoever computes its gradients: the trainer, or the user's own loop.

algorithm        strategy, network, compressor, links and attackers as one object
building         that object from its specs
rounds           one round of the strategy, and whether it is a step
personalized     rounds on the shared parameters only
state_gossip     gossip of the state of the optimizers
attributes       saves the state in the strategy's attributes
buffer_averaging gossip of BatchNorm's statistics and other buffers
unused           warnings about the settings that a run has not used
global_draws     whether the strategy draws from global random generators
optimizers       the facts about the local optimizer that the checks need
rules            the table of settings that do not go together
checks           errors and warnings before a run
attack_warnings  attacks without an effect, and weak defenses
recommendations  the strategy that a warning recommends
feasibility      the safeguards of constrained runs
server_model     a vector of the server as the model of a run
link_checks      whether the links have a value for each message
"""

from typing import TYPE_CHECKING

from gossipsim.utils.lazy_exports import export_lazily

if TYPE_CHECKING:
    from gossipsim.trainers.algorithm.algorithm import Algorithm
    from gossipsim.trainers.algorithm.building import build_algorithm

__all__ = ["Algorithm", "build_algorithm"]

export_lazily(__name__, ["algorithm", "building"])
