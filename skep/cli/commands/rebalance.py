"""`skep node rebalance`."""

from __future__ import annotations

from skep.cli.cluster import session
from skep.cli.errors import Exit, Failure
from skep.cli.parser.machine import NodeRebalanceOptions
from skep.cli.terminal import output
from skep.client import Cluster
from skep.client.rebalance import DEFAULT_INTERVAL_S
from skep.domain.rows.rebalance import Rebalance
from skep.explain.rebalance import describe_mode, describe_move, describe_plan, describe_skipped
from skep.explain.text import pluralize


def rebalance(options: NodeRebalanceOptions) -> None:
    """Plan, run, inspect, cancel or configure rebalancing."""
    modes = (options.dry_run, options.detach, options.status, options.cancel, options.auto)
    if sum(map(bool, modes)) > 1:
        raise Failure(
            "specify only one of --dry-run, --detach, --status, --cancel and --auto", Exit.USAGE
        )
    if options.interval_s is not None and options.auto != "on":
        raise Failure("--interval requires --auto on", Exit.USAGE)

    async def script(cluster: Cluster) -> None:
        client = cluster.rebalancing
        if options.auto:
            interval_s = DEFAULT_INTERVAL_S if options.interval_s is None else options.interval_s
            state = await client.set_automatic(options.auto == "on", interval_s=interval_s)
            print(describe_mode(state))
        elif options.cancel:
            await client.cancel()
            print("rebalancing was canceled")
        elif options.status:
            _print_status(await client.status())
        elif options.dry_run:
            plan = await client.plan()
            print(*describe_plan(plan), *describe_skipped(plan), sep="\n")
        elif options.detach:
            await client.start()
            print("rebalancing has started; see 'skep node rebalance --status'")
        else:
            await _run(cluster)

    session.run(options, script)


def _print_status(state: Rebalance) -> None:
    print(describe_mode(state))
    if (run := state.run).number:
        outcome = f"stopped because {run.error}" if run.error else "has finished"
        outcome = "is in progress" if run.is_active else outcome
        print(f"run {run.number} {outcome}: {run.moved} moved, {len(run.failed)} failed")
    for move in state.history:
        print(describe_move(move))
    if state.current is not None and not state.current.finished_at_ns:
        print(f"moving {describe_move(state.current)}")


async def _run(cluster: Cluster) -> None:
    started = await cluster.rebalancing.start()
    progress, seen = output.Progress(), set(started.history)

    def report(state: Rebalance) -> None:
        for move in state.history:
            if move not in seen and not move.error:
                seen.add(move)
                progress.done()
                print(describe_move(move), flush=True)
        if state.current is not None and not state.current.finished_at_ns:
            progress.update(f"moving {describe_move(state.current)}")

    try:
        run = await cluster.rebalancing.wait(started.run.number, progress=report)
    finally:
        progress.done()
    print(f"moved {pluralize(run.moved, 'task')}" if run.moved else "nothing to move")
    for line in describe_skipped(await cluster.rebalancing.plan()):
        print(line)
