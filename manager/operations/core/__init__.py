"""The rules that all kinds of operations share: claims, steps and history."""
