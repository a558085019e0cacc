"""Messages exchanged between clients, managers, workers and netproxies."""
