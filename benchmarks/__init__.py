"""Scripts that measure gossipsim, and the two runners of gossip-fw-bench. The wheel has none of them."""

from pkgutil import extend_path

# An editable install makes this package visible everywhere, where it would hide a user's own folder `benchmarks`.
__path__ = extend_path(__path__, __name__)
