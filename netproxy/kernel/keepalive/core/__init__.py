"""The BPF programs that follow HTTP/1.1 connections, and the grammar that they run."""
