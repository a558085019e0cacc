"""Keeps older clients from removing service settings that they do not know.

A client drops unknown fields when it reads a spec, so even scaling would write it back incomplete.
"""

from __future__ import annotations

from skep.domain.base import Struct
from skep.domain.messages.control import SPEC_LEVEL, DeployStackRequest, UpdateServiceRequest
from skep.domain.rows.objects import Service
from skep.domain.rows.stacks import Stack
from skep.domain.spec.service import ServiceSpec
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.tables import View
from skep.manager.workloads.resources.core.find import find


def check_spec_level(view: View, request: Struct) -> None:
    """Raise CallError if an authorized request removes settings that its client may not know."""
    if isinstance(request, UpdateServiceRequest) and request.spec_level < SPEC_LEVEL:
        _check_preserved(find(view, Service, request.ref).spec, request.spec)
    elif isinstance(request, DeployStackRequest) and request.spec_level < SPEC_LEVEL:
        stack = view.named(Stack, request.spec.name)
        for spec in request.spec.services:
            service = view.named(Service, spec.name)
            if stack is not None and service is not None and service.stack_id == stack.id:
                _check_preserved(service.spec, spec)


def _check_preserved(old: ServiceSpec, new: ServiceSpec) -> None:
    # A client that sends one of these settings knows all of them.
    if (settings := _list_new_settings(old)) and not _list_new_settings(new):
        raise failed_precondition(
            f"this client is too old to change service {old.name!r}, and would remove its "
            f"{', '.join(settings)}; upgrade the client (API clients: set spec_level to "
            f"{SPEC_LEVEL})"
        )


def _list_new_settings(spec: ServiceSpec) -> list[str]:
    settings = {
        "x-autoscale": spec.autoscale,
        "x-strategy": spec.canary.is_enabled,
        "x-backup": spec.backup,
        "x-members": spec.has_members,
        "x-disruption-budget": spec.disruption_budget,
        "x-ready": spec.task.run.ready,
    }
    return [key for key, value in settings.items() if value]
