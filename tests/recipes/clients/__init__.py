"""A client for each recipe. `tests.recipes.writer` runs it inside the stack's network."""
