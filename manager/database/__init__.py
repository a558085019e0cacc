"""The replicated database, and the building blocks for reading and writing it."""
