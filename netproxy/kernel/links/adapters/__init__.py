"""Creates and reads network interfaces and namespaces using netlink."""
