"""The replicated log: the PySyncObj consensus engine, and the safeguards around it.

The entry point is `node.RaftNode`. From the bottom up, `core` defines formats and rules, `storage`
the on-disk state, `adapters` the engine and the network, and `consensus` a node's behavior.
`replica` and `node` tie them together.
"""
