"""Pure logic for configuring the ingress router and reading its metrics."""
