"""Programs the rules and routes for published ports."""
