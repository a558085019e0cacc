"""The desired and observed networks of a node, and the steps that reconcile them."""
