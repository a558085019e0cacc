"""Rules for choosing storage nodes."""
