"""Starts a one-off run of a service as a project's files define it.

The definition is first deployed in a trial transaction, which applies every check and permission
of a deploy. Only the networks, volumes and host paths of that trial are committed, so no service
changes and there is no release to roll back.
"""

from __future__ import annotations

from collections.abc import Callable

from skep.domain.base import replace
from skep.domain.hostpaths import find_path_uses
from skep.domain.messages.control import DeployStackRequest, DeployStackResponse
from skep.domain.messages.oneoffs import StartOneOffRequest
from skep.domain.options.option import with_value
from skep.domain.revisions import by_name
from skep.domain.rows.objects import Network, Volume
from skep.domain.rows.stacks import HostPath, Stack
from skep.domain.spec.service import StackSpec
from skep.domain.storage import normalize_path
from skep.errors import invalid_field
from skep.explain.text import printable
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.workloads.authorization.core import writes
from skep.manager.workloads.mounts.core.path_survey import PathSurvey
from skep.manager.workloads.mounts.core.project_layout import Layout
from skep.manager.workloads.resources.core.find import find
from skep.manager.workloads.stacks.core import oneoffs
from skep.manager.workloads.stacks.core.releases.records import list_services


def check_request(request: DeployStackRequest) -> None:
    """Raise Rejected unless a request with a run is a plain partial deploy of the run's service."""
    assert request.run is not None
    others = request.no_recreate, request.prune, request.promotion, request.up, request.lifetime_ns
    if not request.partial or any(others):
        raise invalid_field("run", "requires 'partial', without other kinds of deploys")
    if all(spec.name != request.run.ref for spec in request.spec.services):
        raise invalid_field("run.ref", "must be the name of a service in 'spec'")


def pin_to_client(request: DeployStackRequest, survey: PathSurvey) -> DeployStackRequest:
    """Return a request whose run is constrained to the node that has its `run_paths`.

    Another node may have a directory of the same name, in which the run's output would be lost.

    Raises:
        CallError: No node has the client's files, or the caller may not have nodes probed.
    """
    assert request.run is not None
    nodes = set(survey.statuses)
    for path, identity in request.run_paths:
        nodes = {id_ for id_ in nodes if identity and survey.status(id_, path).identity == identity}
        if not nodes:
            raise failed_precondition(
                f"a run can mount {printable(path[:200])} of this machine only if an admin starts "
                "it on a node; otherwise, write to stdout, and read a path in the project with "
                "':ro'; for a path on the node, add it to the service's 'volumes'"
            )
    # The nodes of a local cluster all have the files.
    if not request.run_paths or len(nodes) > 1:
        return request
    specs = by_name(request.spec.services)
    spec = specs[request.run.ref]
    constraints = (*spec.task.placement.constraints, f"node.id == {min(nodes)}")
    specs[spec.name] = with_value(spec, "task.placement.constraints", constraints)
    return replace(request, spec=replace(request.spec, services=tuple(specs.values())))


def find_added_targets(request: DeployStackRequest) -> frozenset[tuple[str, str]]:
    """Return the service and target of each mount that only the request's run has."""
    if (run := request.run) is None:
        return frozenset()
    return frozenset((run.ref, normalize_path(target)) for target in run.spec.added_targets)


def start(
    tx: Transaction,
    trial: Transaction,
    request: StartOneOffRequest,
    deploy: DeployStackResponse,
    new_id: Callable[[], str],
) -> DeployStackResponse:
    """Create a run with what it needs from the `deploy` in `trial`, and return the response.

    Raises:
        CallError: The caller may not deploy the definition, or the run must not start now.
    """
    writes.check_request(trial)
    # The trial reads through `tx`, so it must be complete before anything is written there.
    inner = Transaction(tx, tx.now_ns)
    inner.caller = tx.caller
    _keep_resources(inner, trial, deploy.stack)
    run = oneoffs.start_from_trial(inner, trial, request, new_id)
    tx.merge(inner)
    return DeployStackResponse(
        stack=find(tx, Stack, deploy.stack.id),
        networks_created=deploy.networks_created,
        path_notes=deploy.path_notes,
        mounts=deploy.mounts,
        data_notes=deploy.data_notes,
        has_new_storage=deploy.has_new_storage,
        run_id=run.service.id,
    )


def _keep_resources(tx: Transaction, trial: Transaction, deployed: Stack) -> None:
    mounted = Layout(tx, StackSpec(name=deployed.name)).list_mounted_volumes()
    if (stack := tx.get(Stack, deployed.id)) is None:
        # Without a revision, the stack counts as down, and its first deploy is still the first.
        stack = Stack(id=deployed.id, name=deployed.name, spec=StackSpec(name=deployed.name))
        tx.create(replace(stack, revision=0, host_paths=deployed.host_paths))
    elif (host_paths := _merge_host_paths(tx, stack, deployed)) != stack.host_paths:
        tx.update(replace(stack, host_paths=host_paths))
    for before, after in trial.rows():
        if before is None and isinstance(after, Network | Volume):
            tx.create(after)
        elif isinstance(before, Volume) and isinstance(after, Volume):
            is_in_use = after.name in mounted
            tx.update(replace(after, shipments=before.shipments) if is_in_use else after)


def _merge_host_paths(view: View, stack: Stack, deployed: Stack) -> tuple[HostPath, ...]:
    """Return the trial's host paths, except that those of existing services do not change."""
    specs = (service.spec for service in list_services(view, stack.id))
    used = {(spec.name, use.path) for spec in specs for use in find_path_uses(spec)}
    kept = (row for row in stack.host_paths if (row.service, row.path) in used)
    rows = {(row.service, row.path): row for row in (*deployed.host_paths, *kept)}
    return tuple(row for _, row in sorted(rows.items()))
