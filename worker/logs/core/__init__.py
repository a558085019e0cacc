"""The file format, the eviction policy and the records of losses."""
