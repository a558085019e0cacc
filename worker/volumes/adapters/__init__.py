"""Access to the files of a node's volumes."""
