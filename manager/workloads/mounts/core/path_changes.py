"""Detects that a directory would be created where a service used to have data.

The source of a mount can change without an edit: `~/db` depends on who deploys. Nodes cannot detect
this, because they only know the paths that their tasks have used.
"""

from __future__ import annotations

import dataclasses
import posixpath
from collections.abc import Iterable

from skep.domain.base import NodeId
from skep.domain.hostpaths import find_path_uses
from skep.domain.messages.paths import HostPathState
from skep.domain.rows.objects import Volume
from skep.domain.spec.service import ServiceSpec
from skep.domain.storage import normalize_path
from skep.manager.workloads.mounts.core.path_rules import PathDecision, PathFacts
from skep.manager.workloads.mounts.core.path_survey import PathSurvey

_NO_DATA = (HostPathState.MISSING, HostPathState.EMPTY)


def check_creation(
    decision: PathDecision,
    facts: PathFacts,
    old: ServiceSpec | None,
    survey: PathSurvey,
    volumes: Iterable[Volume],
) -> PathDecision:
    """Return a decision to create a path, or a problem if the service would lose sight of its data.

    `old` is the service's spec before the deploy, or None if the service is new.
    """
    use = facts.use
    if not use.is_writable or use.mount is None or not facts.where(HostPathState.MISSING):
        return decision
    kept = {item.path for item in find_path_uses(facts.spec)}
    former: dict[str, set[NodeId]] = {}
    if old is not None:
        target = normalize_path(use.mount.target)
        for item in find_path_uses(old):
            if item.is_writable and item.mount and normalize_path(item.mount.target) == target:
                nodes = facts.eligible | {id_ for id_ in survey.statuses if id_ in facts.cluster}
                former[item.path] = {id_ for id_ in nodes if _may_have_data(survey, id_, item.path)}
    else:
        # The locations of a removed service remain, but its targets are unknown.
        for volume in volumes:
            if volume.is_bind and posixpath.basename(volume.name) == posixpath.basename(use.path):
                places = (p for p in volume.locations if p.service_name == facts.spec.name)
                former[volume.name] = {p.node_id for p in places if not p.is_read_only}
    for path, node_ids in sorted(former.items()):
        known = [node for node in facts.cluster if node in node_ids]
        if known and path not in kept:
            return PathDecision(
                problem=f"{use.path} does not exist, and would take the place of {path} on "
                f"{facts.names(known)}; mount {path} instead, move its files, or create {use.path} "
                "to start without them"
            )
    missing = facts.where(HostPathState.MISSING)
    if old is None and (used := [node for node in missing if node in former.get(use.path, ())]):
        # The earlier task may never have started, so this cannot be an error.
        note = (
            f"{use.path} will be created on {facts.names(used)}, where an earlier service "
            "with this name mounted it; if it held data, check for an unmounted disk"
        )
        return dataclasses.replace(decision, note=note, is_warning=True)
    return decision


def _may_have_data(survey: PathSurvey, node_id: NodeId, path: str) -> bool:
    return survey.status(node_id, path).state not in _NO_DATA
