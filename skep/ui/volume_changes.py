"""Changes that start an operation on a volume: back up, verify, restore, recover and move.

Each change only starts the operation. The volume's page then shows its progress and its result.
"""

from __future__ import annotations

import functools
import shlex
from collections.abc import Awaitable, Callable, Mapping
from urllib.parse import quote

from skep.client import Cluster
from skep.domain.messages.restores import RecoveryChoice
from skep.domain.project import parse_volume
from skep.domain.rows.backups import CLUSTER_SERIES
from skep.domain.rows.restores import RestoreTarget
from skep.domain.rows.users import UserRole
from skep.explain.restores import (
    ask_to_replace,
    describe_choice,
    describe_source,
    format_choice,
    list_doubts,
)
from skep.explain.text import join_names, short_id
from skep.ui.calls import BadRequest, Change, Params, Plan, Result, require_str
from skep.ui.forms import Field

_IGNORE_BUDGET = Field(
    name="ignore_budget", label="Stop tasks even if a disruption budget forbids it", kind="checkbox"
)
_NO_RETAIN = Field(
    name="no_retain",
    label="Delete the replaced data instead of retaining it",
    kind="checkbox",
    help="If the backup fits only without the data, it is deleted first. This cannot be undone.",
    shown_if=("into", ("same",)),
)
_RESTORE_FIELDS = (
    Field(
        name="into",
        label="Restore into",
        kind="select",
        options=(("same", "The same volume"), ("new", "A new volume")),
    ),
    Field(name="to", label="Name of the new volume", is_required=True, shown_if=("into", ("new",))),
    _IGNORE_BUDGET,
    _NO_RETAIN,
)
_CHECK = Field(
    name="check",
    label="Shell command that checks the data",
    help="Optional. Defaults to the service's x-backup.verify.",
)
_MOVE_FIELDS = (
    Field(name="source", label="From node", kind="select"),
    Field(name="node", label="To node", kind="select", is_required=True),
    Field(
        name="overwrite",
        label="Replace files that the target has under this name",
        kind="checkbox",
        help="Such as the old copy from an earlier move. They are retained for three days.",
    ),
    _IGNORE_BUDGET,
)


def get_volume_path(name: str) -> str:
    """Return the path of a volume's page."""
    return f"/volume/{quote(name, safe='')}"


def name_choice(choice: RecoveryChoice) -> str:
    """Return the parameter that selects a choice of a recovery."""
    return (
        ",".join(backup.id for backup in choice.backups)
        or f"{choice.action.value} {choice.node}".strip()
    )


def _read(params: Params, name: str) -> str:
    return str(params.get(name) or "").strip()


def _format_command(command: str, arguments: list[str], flags: Mapping[str, str | bool]) -> str:
    """Return a command with the flags that are set. Underscores in their names become hyphens."""
    words = ["skep", *command.split(), *arguments]
    for name, value in flags.items():
        if value:
            words += [f"--{name.replace('_', '-')}", *([value] if isinstance(value, str) else [])]
    return shlex.join(words)


def _then_show(
    volume: str, start: Callable[[], Awaitable[object]]
) -> Callable[[], Awaitable[Result]]:
    async def apply() -> Result:
        await start()
        return Result(goto=get_volume_path(volume))

    return apply


async def back_up(cluster: Cluster, params: Params) -> Plan:
    """Plan to back up the volume `ref`, the cluster's database, or everything."""
    ref = _read(params, "ref")
    views = [
        view for view in await cluster.volumes.list() if parse_volume(ref) in ("", view.volume.name)
    ]
    users = {name for view in views for name in view.services}
    stopped = sorted(
        view.service.name
        for view in await cluster.services.list()
        if view.service.name in users and view.service.spec.backup and view.service.spec.backup.stop
    )
    subjects = {"": "your volumes that are in use", CLUSTER_SERIES: "the cluster's database"}
    subject = subjects.get(ref, ref)
    effects = [f"{subject} will be backed up now; each backup is read back before it is listed"]
    if stopped:
        effects.append(
            f"warning: x-backup stops {join_names(stopped)} while the files are being read"
        )
    return Plan(
        effects=tuple(effects),
        command=_format_command("backup run", [ref] if ref else [], {}),
        apply=lambda: cluster.backups.start(ref),
    )


async def verify(cluster: Cluster, params: Params) -> Plan:
    """Plan to restore a backup into a scratch volume, and to check it."""
    volume, backup = require_str(params, "ref"), require_str(params, "backup")
    check = _read(params, "check")
    start = functools.partial(cluster.restores.verify, volume, backup=backup, check=check)
    return Plan(
        effects=(
            f"backup {short_id(backup)} will be restored into a scratch volume, which is then "
            f"removed; {volume} and its services are not affected",
            f"a temporary task will run {'the check' if check else 'x-backup.verify, if set'}",
        ),
        command=_format_command(
            "backup verify", [volume], {"backup": short_id(backup), "check": check}
        ),
        apply=_then_show(volume, start),
    )


async def restore(cluster: Cluster, params: Params) -> Plan:
    """Plan to restore a backup, or to bring back a retained copy, which undoes a restore."""
    volume, retained, to = (
        require_str(params, "ref"),
        _read(params, "retained"),
        _read(params, "to"),
    )
    # Never default to the latest backup, which may change before the user confirms.
    backup = "" if retained else require_str(params, "backup")
    if params.get("into") == "new" and not to:
        raise BadRequest("the new volume needs a name")
    no_retain, ignore_budget = params.get("no_retain") is True, params.get("ignore_budget") is True
    start = functools.partial(
        cluster.restores.start,
        volume,
        backup=backup,
        retained=retained,
        to=to,
        no_retain=no_retain,
        ignore_budget=ignore_budget,
    )
    plan = (await start(dry_run=True)).restore
    assert plan is not None
    part, question = plan.parts[0], ask_to_replace(plan)
    effects = [
        *list_doubts(part),
        question
        or f"{describe_source(part)} will be restored into the new volume {part.display_name}",
    ]
    if plan.target is RestoreTarget.EXISTING and not no_retain:
        effects.append("The current data is retained for three days, so you can undo this.")
    flags: dict[str, str | bool] = {"backup": short_id(backup), "retained": retained, "to": to}
    flags |= {"no_retain": no_retain, "ignore_budget": ignore_budget}
    command = _format_command("backup restore", [volume], flags)
    return Plan(
        effects=tuple(effects),
        command=command,
        apply=_then_show(to or volume, start),
        is_dangerous=bool(question),
        identity=(
            (command, plan.target, plan.services, list_doubts(part)),
            await _find_last_restore(cluster, part.volume),
        ),
    )


async def _find_last_restore(cluster: Cluster, volume: str) -> str:
    """Return the ID of the latest operation that replaced a volume's data, or "".

    With it, a confirmation that is sent again cannot replace the data a second time.
    """
    restores = (
        (row.created_at_ns, row.id)
        for row in await cluster.operations.list(include_finished=True)
        if row.restore is not None and row.restore.target is not RestoreTarget.SCRATCH
        if any(part.volume == volume for part in row.restore.parts)
    )
    return max(restores, default=(0, ""))[1]


async def remove_retained(cluster: Cluster, params: Params) -> Plan:
    """Plan to delete a retained copy."""
    volume, retained = require_str(params, "ref"), require_str(params, "retained")
    return Plan(
        effects=(f"the retained copy {retained} of {volume} will be permanently deleted",),
        command=_format_command("volume rm", [volume], {"retained": retained}),
        apply=lambda: cluster.volumes.remove_retained(volume, retained),
        is_dangerous=True,
    )


async def recover(cluster: Cluster, params: Params) -> Plan:
    """Plan to recover the volume or service `ref` with one of the choices of its plan."""
    ref, name = require_str(params, "ref"), require_str(params, "choice")
    plan, node = await cluster.restores.plan_recovery(ref), _read(params, "node")
    choice = next((choice for choice in plan.choices if name_choice(choice) == name), None)
    if choice is None:
        raise BadRequest(f"this choice no longer applies to {ref}; select another one")
    where = node or choice.node or "an eligible node"
    effects = [
        *(f"warning: {text}" for text in plan.notes),
        f"{', '.join(plan.volumes)}: {describe_choice(choice)}",
        f"this recovers {', '.join(plan.services) or ref} on {where}",
    ]
    if plan.old_node and choice.loss:
        effects.append(
            f"any old files on {plan.old_node} are retained, but never used automatically"
        )
    if plan.remaining:
        effects.append(f"warning: {ref} has more lost data, which you must recover next")
    return Plan(
        effects=tuple(effects),
        command=format_choice(ref, choice, node, plan.old_node if plan.remaining else ""),
        apply=lambda: cluster.restores.recover(ref, choice, node=node, source=plan.old_node),
        is_dangerous=True,
        identity=(name, node, choice.empty, plan.volumes, plan.services, plan.old_node),
    )


async def move(cluster: Cluster, params: Params) -> Plan:
    """Plan to move a volume, along with the volumes that must stay with it."""
    volume, node, source = (
        require_str(params, "ref"),
        require_str(params, "node"),
        _read(params, "source"),
    )
    overwrite, ignore_budget = params.get("overwrite") is True, params.get("ignore_budget") is True
    start = functools.partial(
        cluster.moves.start,
        volume,
        node,
        source=source,
        overwrite=overwrite,
        ignore_budget=ignore_budget,
    )
    plan = (await start(dry_run=True)).move
    assert plan is not None
    origin = (await cluster.nodes.get(plan.source_id)).name
    views = [view for view in await cluster.volumes.list() if view.volume.name in plan.names]
    names = ", ".join(view.volume.display_name for view in views)
    effects = [f"{names} will be copied from {origin} to {node}"]
    if users := sorted({name for view in views for name in view.services}):
        effects.append(
            f"warning: the tasks of {join_names(users)} on {origin} will be down during the last "
            f"pass, and then start on {node}"
        )
    effects.append(f"{origin} will keep its files as an old copy until you delete that")
    flags: dict[str, str | bool] = {"from": source}
    flags |= {"overwrite": overwrite, "ignore_budget": ignore_budget}
    return Plan(
        effects=tuple(effects),
        command=_format_command("volume move", [volume, node], flags),
        apply=_then_show(volume, start),
    )


CHANGES = (
    Change("back-up", "Control/RunBackup", back_up),
    Change("verify-backup", "Control/RestoreBackup", verify, (_CHECK,)),
    Change("restore-backup", "Control/RestoreBackup", restore, _RESTORE_FIELDS),
    Change("restore-retained", "Control/RestoreBackup", restore, (_IGNORE_BUDGET,)),
    Change("remove-retained", "Control/RemoveRetainedCopy", remove_retained),
    Change(
        "recover-service",
        "Control/RecoverVolume",
        recover,
        (Field(name="node", label="Node", kind="select"),),
    ),
    Change("move-volume", "Control/MoveVolumes", move, _MOVE_FIELDS, UserRole.ADMIN),
)
