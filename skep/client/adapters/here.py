"""Finds the cluster that the `skep` command would use."""

from __future__ import annotations

import argparse
import importlib

from skep.client.errors import Unavailable
from skep.errors import OperationError


def managers_here() -> tuple[tuple[str, ...], str]:
    """The managers' addresses and the folder of the identity: those of the context in use, of the
    local cluster, or of this machine's. Raises Unavailable if there is no cluster, or this user
    can't call it."""
    # The rules are the command's, which is built on this package. Only programs that give no
    # address load it.
    session = importlib.import_module("skep.cli.cluster.session")
    given = argparse.Namespace(managers_address=None, context=None, cluster=None)
    try:
        managers, identity = session.access(given)
    except OperationError as error:
        raise Unavailable(str(error)) from None
    return managers, identity
