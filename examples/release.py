"""Update a service with the synchronous client, wait for the rollout, and report the result.

skep local up examples/timecheck.yaml
python examples/release.py 127.32.0.1:7410 demo_web web:2   # exits with 1 on failure
"""

import sys

from skep import client
from skep.client import sync
from skep.domain.base import SECOND_NS, replace
from skep.domain.messages.control import ServiceView
from skep.domain.spec.service import FailureAction, ServiceSpec, UpdateOrder, UpdatePolicy

POLICY = UpdatePolicy(
    parallelism=1,
    order=UpdateOrder.START_FIRST,
    monitor_ns=2 * SECOND_NS,
    failure_action=FailureAction.ROLLBACK,
)


class ProgressPrinter:
    """Progress callback that prints a line whenever the service's state changes."""

    def __init__(self) -> None:
        self._last = ""

    def __call__(self, views: tuple[ServiceView, ...]) -> None:
        for view in views:
            state = view.service.update.state.value if view.service.update else "idle"
            problems = "; ".join(problem.text for problem in view.problems)
            line = f"  {view.running}/{view.desired} {state} {problems}".rstrip()
            if line != self._last:
                print(line)
            self._last = line


def release(cluster: sync.Cluster, name: str, image: str, timeout_s: float = 120) -> bool:
    """Update the service to another image and return whether the rollout succeeded."""

    def edit(spec: ServiceSpec) -> ServiceSpec:
        run = replace(spec.task.run, image=image)
        return replace(spec, task=replace(spec.task, run=run), update=POLICY)

    service = cluster.services.change(name, edit)
    print(f"{name}: revision {service.revision} uses {image}")
    try:
        cluster.wait_converged(
            {service.id: service.revision}, timeout_s=timeout_s, progress=ProgressPrinter()
        )
    except client.WaitError as error:
        print(error)
        return False
    print(f"{name}: {image} is running")
    return True


def main(addresses: list[str], name: str, image: str) -> bool:
    """Connect to the cluster and update the service."""
    with sync.connect(addresses) as cluster:
        try:
            return release(cluster, name, image)
        except client.NotFound as error:
            sys.exit(str(error))
        except client.Unavailable as error:
            sys.exit(f"{error}: is the cluster up? See `skep local ls`")


if __name__ == "__main__":
    if len(sys.argv) != 4:
        sys.exit("usage: python examples/release.py ADDRESS[,ADDRESS ...] SERVICE IMAGE")
    sys.exit(0 if main(sys.argv[1].split(","), sys.argv[2], sys.argv[3]) else 1)
