"""Turns the actions that a diagnosis suggests into offers and links."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from skep.client import Cluster
from skep.domain.rows.objects import Service
from skep.explain.advice import Action
from skep.explain.services import Finding
from skep.ui.offers import Offer
from skep.ui.services import offer_edit
from skep.ui.volumes import find_recovery_path

LABELS: Mapping[str, str] = {
    "abort": "Abort",
    "availability": "Activate",
    "edit": "Edit",
    "label": "Label",
    "promote": "Promote",
    "recover-service": "Recover",
    "restart": "Restart task",
    "restart-service": "Restart",
    "resume": "Resume update",
    "rollback": "Roll back",
    "rollback-stack": "Roll back",
    "run-job": "Run now",
}
"""The button's text for each change that advice can suggest."""

LINKS = ("logs", "usage")


@dataclass(frozen=True)
class Remedies:
    """Adds remedies to the findings about one stack or one service."""

    cluster: Cluster
    services: Mapping[str, Service]
    """The services that the findings may refer to, by name."""
    stack: str | None = None
    service_id: str = ""

    async def attach(self, findings: Sequence[Finding]) -> list[dict[str, object]]:
        """Return the findings with their offers and links."""
        return [await self._attach(finding) for finding in findings]

    async def _attach(self, finding: Finding) -> dict[str, object]:
        actions = dict.fromkeys(finding.actions)
        return {
            "subject": finding.subject,
            "message": finding.message,
            "advice": finding.advice,
            "links": [action for action in actions if action.name in LINKS],
            "offers": [await self._offer(item) for item in actions if item.name not in LINKS],
        }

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
        return Offer(label, name, params, service=target.id, revision=revision)
