"""A real manager in the test's process, for tests of the CLI, the client and the web UI.

The store, Raft, API handlers, orchestrator and scheduler are the production code. They run on the
simulator's virtual clock, so a five-minute timeout takes no real time. Only the workers are
scripted:

    def test_a_failed_update_is_paused(shell: Shell) -> None:
        shell.skep("service create --name web -- serve")
        shell.cluster.agents.script("web", Exit(1), revision=2)
        assert shell.skep("service update web -- other") == 7

Use the `cluster` fixture, and pass `cluster.env` to `skep.client.connect`. In order of preference,
a test sets up a situation with API calls, with `cluster.agents`, with `cluster.freeze` and
`cluster.put` (for states that are transient or expensive to reach), or with `cluster.transport`
(for network faults and for responses of other versions).
"""

from tests.support.inprocess.agents import Exit, Hold, Reject, Run
from tests.support.inprocess.cluster import ADDRESSES, M1, M2, M3, InProcessCluster

__all__ = ["ADDRESSES", "M1", "M2", "M3", "Exit", "Hold", "InProcessCluster", "Reject", "Run"]
