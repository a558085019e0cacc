"""Turns the actions that a diagnosis suggests into offers and links."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service
from skep.explain.advice import Action
from skep.explain.services import Finding
from skep.ui.offers import Offer

LABELS: Mapping[str, str] = {
    "abort": "Abort",
    "availability": "Activate",
    "label": "Label a node",
    "promote": "Promote",
    "restart": "Restart task",
    "restart-service": "Restart",
    "resume": "Resume update",
    "rollback": "Roll back",
    "rollback-stack": "Roll back",
    "run-job": "Run now",
}
"""The button's text for each change that advice can suggest."""

LINKS = ("logs", "usage")


def build_findings(
    findings: Sequence[Finding],
    services: Mapping[str, Service],
    nodes: Sequence[Node],
    *,
    stack: str | None = None,
    service: str = "",
) -> list[dict[str, object]]:
    """Return findings with their remedies.

    Args:
        findings: The findings about a service or a stack.
        services: The services that they may refer to, by name.
        nodes: The nodes that a remedy may ask the user to choose from.
        stack: The name of the stack that they are about.
        service: The ID of the service that they are about.
    """
    return [
        {
            "subject": finding.subject,
            "message": finding.message,
            "advice": finding.advice,
            "links": [action for action in finding.actions if action.name in LINKS],
            "offers": [
                _offer(action, services.get(action.ref), nodes, stack, service)
                for action in finding.actions
                if action.name not in LINKS
            ],
        }
        for finding in findings
    ]


def _offer(
    action: Action, target: Service | None, nodes: Sequence[Node], stack: str | None, service: str
) -> Offer:
    label, params = LABELS[action.name], dict(action.arguments)
    if action.ref:
        params["ref"] = action.ref
    if action.name == "label":
        names = sorted(node.name for node in nodes if node.runs_tasks)
        label = "Label" if action.ref else label
        text = " ".join(filter(None, (label, action.ref, f"{params['key']}={params['value']}")))
        return Offer(text, action.name, params, options={"ref": names})
    if "job_deadline" in params:
        label = "Stop jobs"
    if target is None:
        return Offer(label, action.name, params, stack=stack, service=service)
    # These changes run a spec that the user must be allowed to submit.
    revision = {"rollback": target.previous_revision, "run-job": target.revision}.get(action.name)
    return Offer(label, action.name, params, service=target.id, revision=revision)
