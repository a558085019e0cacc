"""Selects what a page says about a problem: one sentence with its remedy, and the details."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from skep.client import Cluster
from skep.domain.base import SECOND_NS, Struct, replace
from skep.domain.messages.control import ServiceView
from skep.domain.rows.nodes import Node, NodeState
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.problems import Phase
from skep.domain.rows.updates import StackUpdate, UpdateState, UpdateStatus
from skep.domain.stackstatus import is_settled
from skep.explain.advice import Action
from skep.explain.services import Finding
from skep.explain.stacks import failure as describe_stack_failure
from skep.explain.text import join_names
from skep.ui.core.viewmodels import shorten_failure
from skep.ui.offers import Offer
from skep.ui.services import offer_edit
from skep.ui.volumes import find_recovery_path

# A rollout is slow once it has created no task for this long, not counting its own delay.
SLOW_NS = 60 * SECOND_NS

LABELS: Mapping[str, str] = {
    "abort": "Abort",
    "availability": "Activate",
    "edit": "Edit",
    "label": "Label",
    "promote": "Promote",
    "recover-service": "Recover data",
    "restart": "Restart task",
    "restart-service": "Restart",
    "resume": "Resume update",
    "rollback": "Roll back",
    "rollback-stack": "Roll back",
    "run-job": "Run now",
}
"""The button's text for each change that advice can suggest."""

LINKS = ("logs", "usage")

_ROLLBACKS = ("abort", "rollback", "rollback-stack")
_ABOUT_RELEASE = ("update", "rollback", "storage")
_FAILURES = {
    UpdateState.PAUSED: "is paused",
    UpdateState.ROLLBACK_STARTED: "is being rolled back",
    UpdateState.ROLLBACK_COMPLETED: "was rolled back",
}
_IN_PROGRESS = (Phase.STARTING, Phase.UPDATING, Phase.RUNNING, Phase.REMOVING)


class Alert(Struct, frozen=True, kw_only=True):
    """The most important finding of a page, with the controls for all findings."""

    message: str
    remedy: str
    """The steps of the finding's advice that no control can replace."""
    offers: tuple[Offer, ...]
    links: tuple[Action, ...]
    is_about_release: bool


class NodeLoss(NamedTuple):
    """The effect of lost nodes on a service, and its remedy."""

    message: str
    remedy: str


def is_routine(view: ServiceView, tasks: Iterable[Task], now_ns: int) -> bool:
    """Return whether a service is starting, updating or finishing without a problem or a delay."""
    service, update = view.service, view.service.update
    if view.phase not in _IN_PROGRESS or service.failing_routes or view.path_problems:
        return False
    if any(not problem.is_unready for problem in view.problems):
        return False
    if view.phase is Phase.UPDATING and update is not None and update.failed_slots:
        return False
    # A job takes as long as it takes, and a canary waits by design.
    is_judged = service.canary is not None and service.canary.phase.keeps_stable
    if not view.problems and (view.phase is Phase.RUNNING or is_judged):
        return True
    created = (task.created_at_ns for task in tasks if task.service_id == service.id)
    return now_ns - max((service.updated_at_ns, *created)) < SLOW_NS + service.spec.update.delay_ns


def without_repeats(offers: Iterable[Offer], shown: Iterable[Offer] = ()) -> tuple[Offer, ...]:
    """Return the offers that repeat no earlier one. All ways to undo a release count as one."""

    def identify(offer: Offer) -> object:
        return "rollback" if offer.change in _ROLLBACKS else (offer.change, offer.params.get("ref"))

    unique: dict[object, Offer] = {}
    for offer in offers:
        unique.setdefault(identify(offer), offer)
    for offer in shown:
        unique.pop(identify(offer), None)
    return tuple(unique.values())


def describe_failure(
    update: StackUpdate | UpdateStatus | None,
    names: Mapping[int, str],
    views: Iterable[ServiceView],
) -> str:
    """Return one sentence about a failed release, or "" if that is not the current problem.

    It is not if a service fails after the rollback. `names` has the releases' names.
    """
    if update is None or not update.reason or update.state not in _FAILURES:
        return ""
    partial = update.partial if isinstance(update, StackUpdate) else None
    failed = partial.failed if partial else ()
    others = (
        view
        for view in views
        if view.service.name not in failed or view.service.task_revision > update.revision
    )
    if update.state is UpdateState.ROLLBACK_COMPLETED and any(map(_has_outage, others)):
        return ""
    reason = describe_stack_failure(update) if isinstance(update, StackUpdate) else update.reason
    outcome = _FAILURES[update.state] + " in part" * (partial is not None)
    return f"release {name_release(update.revision, names)} {outcome}: {shorten_failure(reason)}"


def _has_outage(view: ServiceView) -> bool:
    service = view.service
    return bool(service.failing_routes) or not (is_settled(view) or service.spec.mode.is_job)


def name_release(number: int, names: Mapping[int, str]) -> str:
    """Return a release's number and name for use in a sentence."""
    return f"#{number} ({names[number]})" if names.get(number) else f"#{number}"


def find_node_loss(
    view: ServiceView, tasks: Iterable[Task], nodes: Iterable[Node]
) -> NodeLoss | None:
    """Return how a service is affected by nodes that are down, or None if it had no task there."""
    own = (task for task in tasks if task.service_id == view.service.id)
    lost = {task.node_id for task in own if task.lost_at_ns is not None and not task.is_terminal}
    names = sorted(node.name for node in nodes if node.id in lost and node.state is NodeState.DOWN)
    if not names:
        return None
    if view.running >= view.desired:
        effect = "runs only on other nodes"
    else:
        effect = f"has {view.running} of {view.desired} tasks" if view.running else "is not running"
    subject = f"node{'s' * (len(names) > 1)} {join_names(names)}"
    message = f"{view.service.name} {effect}, because {subject} {'are' if names[1:] else 'is'} down"
    return NodeLoss(message, f"start {subject}")


def _summarize_advice(finding: Finding) -> str:
    """Return a finding's advice without the commands, unless it has nothing else to offer."""
    steps = finding.advice.split("; ")
    prose = [step for step in steps if "skep " not in step]
    return "; ".join(prose).removeprefix("or ") if prose or finding.actions else steps[0]


@dataclass(frozen=True)
class Remedies:
    """Turns the advice about one stack or one service into controls."""

    cluster: Cluster
    services: Mapping[str, Service]
    """The services that the findings may refer to, by name."""
    stack: str | None = None
    service_id: str = ""

    async def build_alert(
        self,
        findings: Sequence[Finding],
        shown: Sequence[Offer],
        failure: str,
        loss: NodeLoss | None,
    ) -> Alert | None:
        """Summarize the findings about problems, or return None if there are none.

        Args:
            findings: The most important one comes first.
            shown: The offers that the page already has.
            failure: The result of `describe_failure`, which replaces the finding about the update.
                If it is empty, the findings about the release are the least important.
            loss: A loss of nodes that explains the findings.
        """
        if not findings:
            return None
        update = next((item for item in findings if item.subject == "update"), None)
        retained = next((item.message for item in findings if item.subject == "storage"), "")
        others = (item for item in findings if item.subject not in _ABOUT_RELEASE)
        first = update if failure and update is not None else next(others, findings[0])
        actions = dict.fromkeys(action for item in (first, *findings) for action in item.actions)
        offers = [await self._offer(action) for action in actions if action.name not in LINKS]
        message = f"{first.subject}: {first.message}"
        alert = Alert(
            message=(failure or first.message) if first is update else message,
            remedy="; ".join(filter(None, (retained, _summarize_advice(first)))),
            offers=without_repeats(offers, shown),
            links=tuple(action for action in dict.fromkeys(first.actions) if action.name in LINKS),
            is_about_release=first is update,
        )
        if loss is None:
            return alert
        can_recover = any(item.name == "recover-service" for item in actions)
        remedy = loss.remedy + ", or recover the data if that is impossible" * can_recover
        return replace(alert, message=loss.message, remedy=remedy, links=())

    async def _offer(self, action: Action) -> Offer:
        name, params = action.name, dict(action.arguments)
        label = "Stop jobs" if "job_deadline" in params else LABELS[name]
        if action.ref:
            params["ref"] = action.ref
        if name == "label":
            nodes = sorted(node.name for node in await self.cluster.nodes.list() if node.runs_tasks)
            text = f"Label {action.ref or 'a node'} {params['key']}={params['value']}"
            return Offer(text, name, params, options={"ref": nodes})
        target = self.services.get(action.ref)
        if target is None:
            return Offer(label, name, params, stack=self.stack, service=self.service_id)
        if name == "edit":
            return offer_edit(target)
        if name == "recover-service":
            path = await find_recovery_path(self.cluster, target.name)
            return Offer(label, name, service=target.id, href=path)
        # These changes run a spec that the user must be allowed to submit.
        revision = {"rollback": target.previous_revision, "run-job": target.revision}.get(name)
        title = f"{label}: {target.name}"
        label += f" {target.name}" if self.stack else ""
        return Offer(label, name, params, title=title, service=target.id, revision=revision)
