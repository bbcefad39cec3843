"""Scripts that measure gossipsim, and the two runners of gossip-fw-bench. The wheel has none of them."""

from pkgutil import extend_path

# An editable install makes this package visible everywhere, where it would hide a user's own folder `benchmarks`.
# With all such folders in the order of sys.path, the user's files come first.
__path__ = extend_path([], __name__)
