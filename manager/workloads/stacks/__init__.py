"""Updates, rolls back and removes stacks, and reaps expired previews. Runs on the leader."""
