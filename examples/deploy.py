"""Deploy a stack from a script, as in CI: wait for the rollout and explain any failure.

skep local up examples/timecheck.yaml
python examples/deploy.py 127.32.0.1:7410 examples/timecheck.yaml   # exits with 1 on failure
"""

import sys

from skep import client
from skep.client import sync


def deploy(cluster: sync.Cluster, path: str, timeout_s: float = 300) -> bool:
    """Deploy a stack file and return whether the rollout succeeded."""
    stack = cluster.stacks.deploy_file(path).stack
    print(f"{stack.name}: deploying revision {stack.revision}")
    try:
        cluster.stacks.wait(stack.name, revision=stack.revision, timeout_s=timeout_s)
    except client.WaitError as error:
        print(error)
        for service in cluster.stacks.why(stack.name).services:
            print(f"{service.service}: {service.summary}")
            for finding in service.findings:
                print("; ".join(filter(None, (f"  {finding.message}", finding.advice))))
        if not isinstance(error, client.RolledBack):
            try:
                plan = cluster.stacks.plan_rollback(stack.name).rollback
                # Someone else may have changed the stack since.
                if plan.undoes == (stack.revision,):
                    restored = cluster.stacks.rollback(stack.name, token=plan.token).stack
                    print(f"{stack.name}: rolling back as revision {restored.revision}")
            except (client.NotFound, client.FailedPrecondition) as refusal:
                # Only the user can decide whether an earlier version can read the data.
                print(refusal)
        return False
    print(f"{stack.name}: running")
    return True


def main(addresses: list[str], path: str) -> bool:
    """Connect to the cluster and deploy the stack."""
    with sync.connect(addresses) as cluster:
        try:
            return deploy(cluster, path)
        except client.InvalidArgument as error:
            sys.exit(str(error))
        except client.Unavailable as error:
            sys.exit(f"{error}: is the cluster up? See `skep local ls`")


if __name__ == "__main__":
    if len(sys.argv) != 3:
        sys.exit("usage: python examples/deploy.py ADDRESS[,ADDRESS ...] FILE")
    sys.exit(0 if main(sys.argv[1].split(","), sys.argv[2]) else 1)
