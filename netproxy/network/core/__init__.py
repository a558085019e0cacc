"""Pure logic for the node's network: task attachments and DNS names."""
