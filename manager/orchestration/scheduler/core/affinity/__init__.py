"""Places tasks with, or away from, the tasks of other services; see `skep.domain.affinity`.

Rules apply only when a task is placed, and never move a running task.

`layout` reads where a stack's services are and could be, `rules` decides which nodes the required
rules allow, and `ranking` chooses among those nodes. `binding` connects them to the scheduler's
filters. Nothing here runs for a stack without rules (see `View.uses_affinity`).
"""
