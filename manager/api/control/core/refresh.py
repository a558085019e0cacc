"""Updates the response to a mutation once it has been committed."""

from __future__ import annotations

from typing import Any, cast

from skep.domain.base import Struct, replace
from skep.domain.messages.control import DeployStackResponse
from skep.domain.messages.files import ConfigView, RegistryView, SecretView
from skep.domain.rows.objects import Config, Object, Registry, Secret, Service
from skep.manager.database.store.core.tables import View
from skep.manager.workloads.resources.core import files


def refresh(view: View, response: Struct) -> Struct:
    """Reload the response's object, to include the version and timestamps set by the commit."""
    match response:
        case DeployStackResponse():
            return replace(response, stack=cast("Any", refresh(view, response.stack)))
        case Service() if service := view.get(Service, response.id):
            return replace(service, notes=response.notes) if response.notes else service
        case Object():
            return view.get(type(response), response.id) or response
        case ConfigView() if config := view.get(Config, response.config.id):
            return replace(response, config=files.without_data(config))
        case SecretView() if secret := view.get(Secret, response.id):
            return files.to_secret_view(secret, response.services)
        case RegistryView() if registry := view.get(Registry, response.id):
            return files.registry_view(registry)
    return response
