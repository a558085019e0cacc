"""Authorizes API calls, and the writes that the leader makes later on behalf of their callers."""
