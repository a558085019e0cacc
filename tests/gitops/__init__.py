"""Secrets, image updates and deploys from Git, with real sops, age, Gitea and a registry."""
