"""The pure logic of rebalancing: what may move, where to, and the steps of a move."""
