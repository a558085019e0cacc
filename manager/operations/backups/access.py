"""Provides the password and credentials with which a worker or a manager opens a repository."""

from __future__ import annotations

from skep.domain.base import replace
from skep.domain.messages.backups import Repository
from skep.domain.rows.backups import RepositoryLocation
from skep.manager.database.store.core.tables import View
from skep.manager.operations.backups.core.destinations import get_destination
from skep.manager.operations.backups.core.settings import (
    derive_password,
    get_settings,
    is_cluster_repository,
)


def repository_for_worker(view: View, location: RepositoryLocation) -> Repository:
    """Return a volume's repository with the destination's worker credentials.

    Raises:
        CallError: The destination does not exist.
    """
    assert not is_cluster_repository(location.path), "workers never receive the recovery key"
    credentials = get_destination(view, location.destination).worker_credentials
    return replace(repository_for_manager(view, location), credentials=credentials)


def repository_for_manager(view: View, location: RepositoryLocation) -> Repository:
    """Return a repository with full access. The result must never be sent to a worker.

    Raises:
        CallError: The destination does not exist.
    """
    destination = get_destination(view, location.destination)
    return Repository(
        path=location.path,
        password=derive_password(get_settings(view).recovery_key, location.path),
        endpoint=destination.endpoint,
        credentials=destination.manager_credentials,
        node_id=location.node_id,
    )
