"""The entry point that agents of Skep 0.2.0 run."""
