"""Any strategy around the user's own training loop.

decentralized   the public class, and its hooks in the model and the optimizer
settings        the algorithm from the arguments, with its checks
member          one rank among the others: start, waiting, and failures
rounds          the strategy's rounds as a coroutine, and their state
engine          the engine whose gradients come from the user's backward pass
transfers       copies and means of the model, outside of the rounds
records         the files that `log` writes
"""

from gossipsim.own_loop.decentralized import Decentralized
from gossipsim.utils.aliases import forward_names

__all__ = ["Decentralized"]

forward_names(__name__)
