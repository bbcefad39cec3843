"""A rank of torchrun writes its stack on request."""

import faulthandler

from gossipsim.world.processes import TRACE_SIGNAL, supervised_by_parent


def test_inner_context_leaves_the_handler_of_the_outer_one():
    with supervised_by_parent():
        with supervised_by_parent():
            pass
        assert faulthandler.unregister(TRACE_SIGNAL)
