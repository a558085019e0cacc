"""Ablations of the safeguards against unauthorized callers."""

from __future__ import annotations

import pytest

from skep.manager.orchestration.dispatcher.core import nodes
from skep.manager.orchestration.identity import authorizer
from skep.manager.orchestration.identity.authorizer import Authorizer
from skep.manager.orchestration.identity.core import rotation
from tests.sim.ablations.ablation import Ablation


def _fence(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Authorizer, "_revocation", lambda *_: None)
    patch.setattr(nodes, "is_revoked", lambda *_: False)
    patch.setattr(authorizer, "authentication_error", lambda *_, **__: "")


def _known_callers(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(authorizer, "authentication_error", lambda *_, **__: "")


def _trusted_roots(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(rotation, "is_trusted", lambda *_: True)


IDENTITY = {
    # A removed node is rejected everywhere.
    "removed nodes are fenced": Ablation(
        _fence, "memberships", range(1, 10), ("has registered again",)
    ),
    # A caller with a key that is not in the database is rejected, regardless of its certificate.
    "known callers": Ablation(_known_callers, "stolen-root", range(2), ("was admitted",)),
    # Retiring a root CA closes all connections that only it authenticated.
    "trusted roots": Ablation(
        _trusted_roots, "stolen-root", range(2), ("after its root was retired",)
    ),
}
