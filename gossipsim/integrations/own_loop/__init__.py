"""Any strategy around the user's own training loop.

The user's loop
    decentralized   the public class
    settings        the algorithm from the arguments, with its checks
    agreement       the settings that all ranks must share
    driver          what a forward pass, a step and a load of the user mean for the strategy
    model_hooks     the hooks in the model
    steps           the hooks in the optimizers
    optimizers      several optimizers as one, without the wrappers of frameworks
    parameters      the user's parameters as a row
    held_mean       the time in which the model has the mean of all nodes
    untrained       the state that is not trained
    copying         copies models and optimizers between ranks
    records         the files that `log` writes

One node
    rounds          the strategy's rounds as a coroutine
    saved_state     the form of a rank's saved state
    engine          the engine whose gradients come from the user's backward pass
    member          one rank among the others: start, waiting, loaded weights, and failures
    placement       the ranks of a node, and the group that connects the nodes

The ranks
    team            their connection
    mailbox         messages that their receiver does not wait for
    elastic_team    continues without failed ranks
    stop_vote       stops ranks that have their own pace
    loader_workers  keeps DataLoaders alive after a signal

Without waiting
    asynchronous    a member that does not wait for stragglers
    swaps           its gossip
    trace           records what depends on timing
    replay          all ranks of a script in one process, following their traces
    thread_ranks    those ranks as threads
"""

from gossipsim.integrations.own_loop.decentralized import Decentralized

__all__ = ["Decentralized"]
