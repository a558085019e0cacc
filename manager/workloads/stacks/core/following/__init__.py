"""The rules for stacks that follow a Git repository, which API calls and the leader share."""
