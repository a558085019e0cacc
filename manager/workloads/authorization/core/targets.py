"""Authorizes access to the target objects of a mutation or plan before it runs.

`permissions.check_writes` inspects only a call's writes. However, whether a call writes and how it
fails can also leak information: for example, storing an unchanged password writes nothing.
Ownership of the targets is therefore verified before the call reads anything else.

A target is a row, or an in-memory placeholder for an object that may not exist yet.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

from skep.domain.base import NetworkId, RegistryId, ServiceId, StackId, VolumeId
from skep.domain.checks.files import registry_name
from skep.domain.identity import Caller
from skep.domain.messages.catalog import RunBackupRequest
from skep.domain.messages.control import (
    CreateNetworkRequest,
    CreateServiceRequest,
    DeployStackRequest,
    OverrideBudgetRequest,
    OverrideScope,
    RemoveRequest,
    UpdateServiceRequest,
)
from skep.domain.messages.files import CreateVolumeRequest, SetRegistryRequest
from skep.domain.messages.restores import RestoreBackupRequest
from skep.domain.project import parse_volume
from skep.domain.rows.backups import Backup
from skep.domain.rows.git import StackKeys
from skep.domain.rows.images import Image, StackImages, builtin_images
from skep.domain.rows.objects import (
    Config,
    Network,
    Object,
    Registry,
    Secret,
    Service,
    Task,
    Volume,
)
from skep.domain.rows.operations import CancelOperationRequest, Operation
from skep.domain.rows.stacks import Stack
from skep.domain.rows.users import User
from skep.domain.spec.preview import is_allowed
from skep.domain.spec.service import ServiceSpec, StackSpec
from skep.domain.spec.stacklabel import labeled_stack
from skep.errors import CallError, Code
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.services.previews import find_offers
from skep.manager.workloads.authorization.core import permissions
from skep.manager.workloads.images.core.copies import stack_of
from skep.manager.workloads.resources.core.find import find, find_volume_or_service

FindTargets = Callable[[View, Any], Iterable[Object]]

# Denials quote names that have not been validated yet.
MESSAGE_LIMIT = 1_000


def check_targets(view: View, caller: Caller | None, method: str, request: Any) -> None:
    """Reject a limited user's call unless all of its targets belong to that user's stacks.

    These stacks must not be locked for the user; see `locks`.

    Args:
        view: The state in which the owners are looked up.
        caller: Who makes the call. Admins, managers and the process itself (None) always pass.
        method: The call's full name. It is denied unless it is a key of `TARGETS`.
        request: The decoded request, which need not be valid.

    Raises:
        CallError: PERMISSION_DENIED; NOT_FOUND for a missing target; INVALID_ARGUMENT for an empty
            or ambiguous reference.
    """
    user = permissions.limited_user(view, caller)
    if user is None:
        return
    try:
        rows = TARGETS.get(method, _cluster)(view, request)
        _check_access(view, user, rows, method.rpartition("/")[2])
    except CallError as error:
        if len(error.message) <= MESSAGE_LIMIT:
            raise
        raise CallError(error.code, f"{error.message[:MESSAGE_LIMIT]}...") from None


def _check_access(view: View, user: User, rows: Iterable[Object], call: str) -> None:
    for row in rows:
        # A locked stack's images and public key are not its data.
        if isinstance(row, Image) or call == "GetRecipient":
            permissions.check_visible(view, user, (row,))
        elif isinstance(row, Volume) and call != "RemoveVolume":
            permissions.check_volume(view, user, row)
        else:
            permissions.check_rows(view, user, (row,))


def _by_ref(kind: type[Object]) -> FindTargets:
    return lambda view, request: (find(view, kind, request.ref),)


def _new_file(kind: Callable[..., Config | Secret]) -> FindTargets:
    return lambda view, request: (
        kind(id="", name=request.spec.name, spec=request.spec, stack=request.stack),
    )


def _stacks(*names: str) -> Iterator[Stack]:
    """Yield a placeholder for each stack named in a request's optional fields."""
    for name in filter(None, names):
        yield Stack(id=StackId(""), name=name, spec=StackSpec(name=name))


def _removed_stack(view: View, request: Any) -> Iterable[Object]:
    stack = view.named(Stack, request.ref) or view.get(Stack, request.ref)
    if stack is None and (view.get(StackKeys, request.ref) or view.get(StackImages, request.ref)):
        return _stacks(request.ref)
    return (find(view, Stack, request.ref),)


def _deployed_stack(view: View, request: DeployStackRequest) -> Iterator[Object]:
    yield Stack(id=StackId(""), name=request.spec.name, spec=request.spec)
    yield from _stacks("" if request.promotion is None else request.promotion.source)
    for spec in request.spec.services:
        for image in _images_by_digest(view, spec):
            if not _is_offered(view, request, image):
                yield image


def _is_offered(view: View, request: DeployStackRequest, image: Image) -> bool:
    """Return whether the request deploys a preview that is allowed to use this image."""
    stack = view.named(Stack, request.spec.name)
    preview = request.preview or (None if stack is None else stack.preview)
    return (
        preview is not None
        and request.spec.name == f"{preview.stack}-{preview.name}"
        and preview.stack == stack_of(image.name)
        and is_allowed(f"image:{image.name}", find_offers(view, preview))
    )


def _new_service(view: View, request: CreateServiceRequest) -> Iterator[Object]:
    spec = request.spec
    if not request.stack:
        yield Service(id=ServiceId(""), name=spec.name, spec=spec)
    # The label selects the registry credentials used to resolve the image.
    yield from _stacks(request.stack, labeled_stack(spec.labels))
    yield from _named_by_spec(view, spec)


def _updated_service(view: View, request: UpdateServiceRequest) -> Iterator[Object]:
    yield find(view, Service, request.ref)
    yield from _stacks(request.stack)
    if view.named(Service, request.spec.name) is None:
        yield from _stacks(labeled_stack(request.spec.labels))
    yield from _named_by_spec(view, request.spec)


def _named_by_spec(view: View, spec: ServiceSpec) -> Iterator[Object]:
    # An existing service with this name also selects the registry credentials.
    if (service := view.named(Service, spec.name)) is not None:
        yield service
    yield from _images_by_digest(view, spec)


def _images_by_digest(view: View, spec: ServiceSpec) -> Iterator[Image]:
    """Yield placeholders for the stack-owned images that a spec newly references by digest.

    Revealing whether a digest exists would leak information about an image's contents.
    """
    service = view.named(Service, spec.name)
    in_use = () if service is None else builtin_images(service.spec)
    existing = {(name.repository, name.digest) for name in in_use}
    for name in builtin_images(spec):
        is_new = name.digest and (name.repository, name.digest) not in existing
        if is_new and stack_of(name.repository):
            yield Image(id="", name=name.repository, digest=name.digest)


def _removed_service(view: View, request: RemoveRequest) -> Iterator[Object]:
    yield find(view, Service, request.ref)
    yield from _stacks(request.stack)


def _new_network(view: View, request: CreateNetworkRequest) -> Iterator[Object]:
    yield Network(id=NetworkId(""), name=request.spec.name, spec=request.spec)


def _new_volume(view: View, request: CreateVolumeRequest) -> Iterator[Object]:
    yield view.named(Volume, request.name) or Volume(id=VolumeId(""), name=request.name)


def _restored(view: View, request: RestoreBackupRequest) -> Iterable[Object]:
    """Return the volume or preview. Backups of a removed volume are filtered by their stack."""
    if request.retained:
        return (find(view, Volume, request.volume),)
    volume = view.named(Volume, parse_volume(request.volume))
    if volume is None:
        return ()
    return _stacks(f"{volume.stack}-{request.preview}") if request.preview else (volume,)


def _new_credentials(view: View, request: SetRegistryRequest) -> Iterator[Object]:
    yield Registry(id=RegistryId(""), name=registry_name(request.name), username="", password="")


def _removed_credentials(view: View, request: RemoveRequest) -> Iterator[Object]:
    yield find(view, Registry, registry_name(request.ref) if request.ref else "")


def _removed_image(view: View, request: RemoveRequest) -> Iterator[Object]:
    """Yield the image to remove, checking it by name first.

    Otherwise, a caller could discover a digest digit by digit by trying prefixes.
    """
    name = request.ref.partition("@")[0]
    yield from [image for image in view.all(Image) if image.name == name][:1]
    yield find(view, Image, request.ref)


def _backed_up(view: View, request: RunBackupRequest) -> Iterable[Object]:
    row = view.named(Volume, parse_volume(request.ref)) or view.named(Service, request.ref)
    return _stacks(request.ref) if row is None else (row,)


def _canceled(view: View, request: CancelOperationRequest) -> Iterable[Object]:
    """Return the operation with this exact ID. A prefix matches only the caller's operations."""
    return filter(None, (view.get(Operation, request.ref),))


def _cluster(view: View, request: object) -> Iterable[Object]:
    raise CallError(Code.PERMISSION_DENIED, "only admins may change the cluster, nodes or users")


def _overridden(view: View, request: OverrideBudgetRequest) -> Iterable[Object]:
    if request.scope is OverrideScope.NODE:
        return _cluster(view, request)
    kinds: Mapping[OverrideScope, type[Object]] = {
        OverrideScope.SERVICE: Service,
        OverrideScope.STACK: Stack,
        OverrideScope.TASK: Task,
    }
    return (find(view, kinds[request.scope], request.ref),)


def _own_user(view: View, request: object) -> Iterable[Object]:
    return ()


_BY_SERVICE: Mapping[str, Mapping[str, FindTargets]] = {
    "skep.v1.Control": {
        "PlanStack": lambda view, request: _deployed_stack(view, request.deploy),
        "DeployStack": _deployed_stack,
        "RemoveStack": _removed_stack,
        "PullImages": lambda view, request: _stacks(request.name),
        "FollowStack": lambda view, request: _stacks(request.name),
        "UnfollowStack": lambda view, request: _stacks(request.ref),
        "GetRecipient": lambda view, request: _stacks(request.name),
        "StopStack": _by_ref(Stack),
        "StartStack": _by_ref(Stack),
        "RestartStack": _by_ref(Stack),
        "TakeDownStack": _by_ref(Stack),
        "CreateService": _new_service,
        "UpdateService": _updated_service,
        "RollbackService": _by_ref(Service),
        "PromoteService": _by_ref(Service),
        "AbortService": _by_ref(Service),
        "RemoveService": _removed_service,
        "RunJob": _by_ref(Service),
        "StartOneOff": _by_ref(Service),
        "PauseJob": _by_ref(Service),
        "RemoveTask": _by_ref(Task),
        "RestartTask": _by_ref(Task),
        "OverrideBudget": _overridden,
        "CreateNetwork": _new_network,
        "UpdateNetwork": _by_ref(Network),
        "RemoveNetwork": _by_ref(Network),
        "CreateConfig": _new_file(Config),
        "RemoveConfig": _by_ref(Config),
        "CreateSecret": _new_file(Secret),
        "RemoveSecret": _by_ref(Secret),
        "SetRegistry": _new_credentials,
        "RemoveRegistry": _removed_credentials,
        "RestoreBackup": _restored,
        "CancelOperation": _canceled,
        "RecoverVolume": lambda view, request: (find_volume_or_service(view, request.ref),),
        "CreateVolume": _new_volume,
        "RemoveVolume": _by_ref(Volume),
        "RemoveRetainedCopy": _by_ref(Volume),
        "RunBackup": _backed_up,
        "RemoveBackup": _by_ref(Backup),
        "RemoveImage": _removed_image,
    },
    "skep.v1.Users": {
        "RenewUser": _own_user,
    },
}

TARGETS: Mapping[str, FindTargets] = {
    f"{service}/{name}": find_targets
    for service, calls in _BY_SERVICE.items()
    for name, find_targets in calls.items()
}
"""The function that finds the targets of each write or plan that a limited user may request."""
