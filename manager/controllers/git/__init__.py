"""Deploys stacks from the Git repositories that they follow."""
