"""Template values for a task on its node."""

from __future__ import annotations

from skep.domain.messages.attach import AttachResponse
from skep.domain.messages.session import Assignment
from skep.domain.options.templates import TemplateValues
from skep.worker.engine.protocol import NodeFacts

NOT_ATTACHED = AttachResponse()


def build_template_values(
    assignment: Assignment, node: NodeFacts, attached: AttachResponse = NOT_ATTACHED
) -> TemplateValues:
    """Return a task's template values.

    As in Swarm, the task name consists of the service name, slot and task ID.
    """
    task, spec = assignment.task, assignment.spec
    return TemplateValues(
        task_id=task.id,
        task_name=task.full_name,
        task_slot=task.slot_name,
        task_address=attached.address or task.address,
        node_id=node.node_id,
        node_hostname=node.hostname,
        node_address=node.address,
        node_os=node.os,
        node_router=node.router,
        node_arch=node.arch,
        service_id=task.as_origin().service_id,
        service_name=task.as_origin().service_name,
        service_labels=spec.labels,
        stack_name=assignment.stack,
        vips=attached.vips,
    )
