"""Settings for tests that run real work in the sandbox."""

# With the default niceness, a child may get 1% of a busy CPU, and reach its deadline before its
# other limits.
NICENESS = 1
