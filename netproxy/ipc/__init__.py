"""Control connections and event loop shared by the relay workers and the DNS process."""
