"""Safeguards against callers that a cluster shouldn't serve."""

from __future__ import annotations

import pytest

from skep.manager.dispatcher.core import nodes
from skep.manager.identity import authorizer
from skep.manager.identity.authorizer import Authorizer
from skep.manager.identity.core import rotation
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
    # A removed node is refused everywhere.
    "fence before removed nodes": Ablation(
        _fence, "memberships", range(1, 10), ("is a node again",)
    ),
    # So is a caller whose key the database doesn't have, whatever its certificate says.
    "known callers": Ablation(_known_callers, "stolen-root", range(2), ("was let in",)),
    # The end of a root ends all connections that it alone has let in.
    "trusted roots": Ablation(_trusted_roots, "stolen-root", range(2), ("after its root's end",)),
}
