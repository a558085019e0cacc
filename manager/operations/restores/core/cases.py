"""Finds the copies that a request for a recovery refers to."""

from __future__ import annotations

from typing import NamedTuple

from skep.domain.messages.restores import PlanRecoveryRequest, RecoverVolumeRequest, RecoveryAction
from skep.domain.rows.ledger import CopyRole
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service, Volume
from skep.explain.volume_recovery import Case, list_cases, list_choices, name_command
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.tables import View
from skep.manager.operations.restores.core.lost import StrandedCopy, find_groups, list_current_slots
from skep.manager.orchestration import ledger
from skep.manager.workloads.resources.core.find import find, find_volume_or_service
from skep.manager.workloads.resources.core.volumes import volume_views

Request = PlanRecoveryRequest | RecoverVolumeRequest


class Group(NamedTuple):
    """The cases on one node that one choice resolves. Only stranded copies are ever combined."""

    cases: list[Case]
    services: set[str]
    stranded: list[StrandedCopy]
    """The stranded copies of the cases, and all others that must be on the same node."""

    @property
    def volumes(self) -> tuple[str, ...]:
        """The display names of the cases' volumes."""
        return tuple(case.volume.display_name for case in self.cases)

    @property
    def is_node_down(self) -> bool:
        """Whether replacing the cases' data gives up copies on a node that is down."""
        return any(copy.down_node_id for copy in self.stranded)

    @property
    def selected(self) -> list[StrandedCopy]:
        """The stranded copies of the cases."""
        return [copy for copy in self.stranded if copy.volume.display_name in self.volumes]


def offers(case: Case, action: RecoveryAction | None) -> bool:
    """Return whether an action is among the choices of a case."""
    return action is not None and any(choice.action is action for choice in list_choices(case))


def select(view: View, request: Request) -> list[Group]:
    """Return the groups of what a request names, starting with the one that it applies to.

    Raises:
        CallError: A reference is unknown, or there is nothing to recover.
    """
    target = find_volume_or_service(view, request.ref)
    groups = list_groups(view, target)
    if not groups and (service := view.named(Service, request.ref)) and list_groups(view, service):
        raise failed_precondition(
            f"volume {target.name} needs no recovery; for the other volumes of the service with "
            f"that name, run '{name_command(service.id)}'"
        )
    groups = [group for group in groups if request.source in ("", group.cases[0].node_name)]
    if not groups:
        where = " on that node" if request.source else ""
        raise failed_precondition(
            f"{target.name} has no data that is lost or needs a decision{where}; to replace its "
            "current data, use 'skep backup restore'"
        )
    node = find(view, Node, request.node).name if request.node else ""

    def rank(group: Group) -> tuple[bool, bool, bool, bool]:
        case = group.cases[0]
        survivor_ids = (copy.id for copy in case.volume.ledger.survivors if copy.id)
        is_near = locate_files(view, case) == node
        return (
            not offers(case._replace(has_files=True), request.action),
            not (is_near and case.copy.id in survivor_ids),
            not is_near,
            not offers(case, request.action),
        )

    return sorted(groups, key=rank)


def list_groups(view: View, target: Volume | Service) -> list[Group]:
    """Return the groups with a volume's copies, or with all copies that a service waits for."""
    groups = []
    for stranded in find_groups(view):
        own = [c for c in stranded if isinstance(target, Service) or c.volume.id == target.id]
        services = {name for copy in own for name, _ in list_current_slots(view, copy)}
        if target.name in services if isinstance(target, Service) else own:
            groups.append(Group([copy.as_case() for copy in own], services, stranded))
    names = {node.id: node.name for node in view.all(Node)}
    for volume in view.all(Volume) if isinstance(target, Service) else [target]:
        for case in (case for case in list_cases(volume, names) if not case.is_stranded):
            services = set(volume_views(view, [volume])[0].services)
            is_needed = target.name in services and case.copy.role is not CopyRole.UNKNOWN
            if is_needed or volume is target:
                groups.append(Group([case], services, []))
    return groups


def locate_files(view: View, case: Case) -> str:
    """Return the name of the node that is most likely to have the files of a case."""
    finding = ledger.find_survivor(view, case.volume, case.node_name)
    return finding.node.name if finding else case.node_name
