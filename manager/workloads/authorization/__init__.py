"""Authorization of API calls, and of deferred writes that the leader makes on a caller's behalf."""
