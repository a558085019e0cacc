"""The rules for falling asleep and waking up."""
