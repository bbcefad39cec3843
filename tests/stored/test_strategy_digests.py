"""A built-in strategy inside a user's object keeps its digest, which the keys of stored runs contain.

The expected values are computed by commit b6c5a41.

A built-in part enters keys by its class and arguments. As the base of a user's class, or inside a user's object, it
enters by its attributes, and its functions by their names. So keep named functions or partials in attributes: a lambda
would count by its bytecode.

For a new or renamed attribute, give the class a `__key_state__` that returns the stored ones. For a renamed function,
update its name in `compat/claims.py`, or add it to `ALIASES`.
"""

import sys
from functools import partial, wraps

import pytest

from gossipsim import strategies
from gossipsim.introspection.identity import identify_object

DIGESTS = [
    ("ADPSGD", {}, "2b094040578d"),
    ("AllReduce", {}, "05953d41d0aa"),
    ("CECA", {}, "6bd822ff19a3"),
    ("ClippedGossip", {}, "27a8ef754f14"),
    ("D2", {}, "434dc4520432"),
    ("DeFW", {}, "62e9a14a1919"),
    ("DeMuon", {}, "7a685d2944f3"),
    ("DecentLaM", {}, "4fbcbe32e880"),
    ("DiLoCo", {}, "41e806ef40fd"),
    ("DiLoCo", {"participation": 0.5}, "404f898b7ff3"),
    ("DiLoCo", {"over": "graph"}, "b583288e675b"),
    ("DmSGD", {}, "a3f25e65e126"),
    ("DstoFW", {}, "383b953bf67b"),
    ("EXTRA", {}, "be5616681f81"),
    ("ExactDiffusion", {}, "e220901b85fa"),
    ("FedAvg", {}, "0deafa267891"),
    ("FedFW", {}, "dd4ca2c454d1"),
    ("FedProx", {}, "dc41cb007aac"),
    ("GossipThenLocal", {}, "691c305a4292"),
    ("GradientTracking", {}, "5789abbd79d5"),
    ("KGT", {}, "9abab4a753d4"),
    ("LTADMM", {}, "4d425e4997a7"),
    ("LocalAndGossip", {}, "5590ef66d8e1"),
    ("LocalOnly", {}, "a24c498444b6"),
    ("LocalThenGossip", {}, "4fa58c2147f3"),
    ("MoTEF", {}, "fb4558c60d43"),
    ("MultiGossip", {}, "7d7cb72d0f75"),
    ("NIDS", {}, "5ad570e0e37f"),
    ("OPAPC", {}, "23d6df944ecf"),
    ("PGEXTRA", {}, "59640165a59a"),
    ("PushDIGing", {}, "77570309e2a0"),
    ("PushSum", {}, "ff73bfa401f0"),
    ("QGDSGDm", {}, "9ce98ac0ce89"),
    ("RandomParticipation", {}, "8e86e48029e1"),
    ("RandomParticipation", {"probability": 1}, "ff49be0f0a1b"),
    ("RelaySGD", {}, "eb889f593108"),
    ("RobustGossip", {}, "59a1f51abc83"),
    ("SCAFFOLD", {}, "9b5cc44fb436"),
    ("Scaffnew", {}, "8b79b2d63a4f"),
    ("StaleGossip", {}, "c53c316bb7e7"),
    ("StreamingDiLoCo", {}, "dddedc352b8e"),
    ("Teleportation", {}, "90ad6fedef71"),
]


@pytest.mark.skipif(sys.version_info[:2] != (3, 11), reason="bytecode depends on the version of Python")
@pytest.mark.parametrize(("name", "params", "digest"), DIGESTS)
def test_digest_is_frozen(name, params, digest):
    strategy = getattr(strategies, name)(**params)
    assert identify_object([strategy, strategy.claims]).digest[:12] == digest


def test_built_in_code_can_be_edited(monkeypatch):
    strategy = strategies.LocalThenGossip(2)
    before = identify_object(strategy)
    edited = (lambda eigenvalue, rate, local_steps: ()).__code__
    monkeypatch.setattr(strategy.claims.characteristic.func, "__code__", edited)
    assert identify_object(strategy) == before


def test_arguments_and_code_of_the_user_count():
    bound = strategies.LocalThenGossip(2).claims.characteristic
    plain = strategies.EXTRA.claims.characteristic
    variants = [bound, partial(bound, local_steps=3), partial(bound, 1), partial(bound, a=1)]
    variants += [plain, wraps(plain)(lambda w, a: ())]
    assert len(set(map(identify_object, variants))) == len(variants)
