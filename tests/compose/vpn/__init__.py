"""The programs and the outside world of the kill switch test."""
