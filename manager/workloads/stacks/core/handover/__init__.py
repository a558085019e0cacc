"""Hands storage, published ports, routes and aliases over from one service to others.

A service never gives anything up before its successors can run. Every deploy and rollback compares
what the stack's services serve now with what their new specs declare (`plan`), and records the
difference in the predecessors' rows. Nothing depends on how the services got there, so a deploy may
continue or reverse an unfinished handover, but not extend it. The stack's update then
takes these steps (`steps`):

- If the services can overlap, the successors start without what they gain. Once all of them are
  healthy, one write switches the traffic. A pruned predecessor runs until the update completes, and
  takes the traffic back if a successor goes down.
- Otherwise, the successors' tasks are prepared, and start once the predecessor's have exited.

A predecessor that remains in the stack keeps its previous spec until then, unless a successor has
to wait for its new spec. In that case it is updated, and its new tasks serve what it releases.
"""
