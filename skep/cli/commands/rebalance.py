"""`skep node rebalance`."""

from __future__ import annotations

from skep.cli.cluster import operation_wait, session
from skep.cli.errors import Exit, Failure
from skep.cli.parser.machine import NodeRebalanceOptions
from skep.client import Cluster
from skep.client.operations import DEFAULT_INTERVAL_S
from skep.domain.rows.operations import Operation, OperationKind
from skep.domain.rows.rebalance import RebalancePlan
from skep.explain.operations import display_id
from skep.explain.rebalance import describe_mode, describe_move, describe_plan, describe_skipped
from skep.explain.text import pluralize

_KIND = OperationKind.REBALANCE


def rebalance(options: NodeRebalanceOptions) -> None:
    """Plan, run or schedule rebalancing."""
    if sum(map(bool, (options.dry_run, options.detach, options.auto))) > 1:
        raise Failure("specify only one of --dry-run, --detach and --auto", Exit.USAGE)
    if options.interval_s is not None and options.auto != "on":
        raise Failure("--interval requires --auto on", Exit.USAGE)

    async def script(cluster: Cluster) -> None:
        if options.auto:
            interval_s = DEFAULT_INTERVAL_S if options.interval_s is None else options.interval_s
            settings = await cluster.operations.schedule(
                _KIND, enabled=options.auto == "on", interval_s=interval_s
            )
            print(describe_mode(settings))
        elif options.dry_run:
            plan = await _plan(cluster)
            print(*describe_plan(plan), *describe_skipped(plan), sep="\n")
        elif options.detach:
            print(display_id(await cluster.operations.start(_KIND)))
        else:
            await _run(cluster)

    session.run(options, script)


async def _plan(cluster: Cluster) -> RebalancePlan:
    plan = (await cluster.operations.plan(_KIND)).rebalance
    assert plan is not None
    return plan


async def _run(cluster: Cluster) -> None:
    started = await cluster.operations.start(_KIND)
    run = (await operation_wait.follow(cluster, started, list_results=_list_moves)).rebalance
    assert run is not None, started.id
    print(f"moved {pluralize(run.moved, 'task')}" if run.moved else "nothing to move")
    for line in describe_skipped(await _plan(cluster)):
        print(line)


def _list_moves(operation: Operation) -> list[str]:
    assert operation.rebalance is not None, operation.id
    return [describe_move(move) for move in operation.rebalance.latest]
