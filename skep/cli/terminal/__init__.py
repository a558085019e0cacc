"""Terminal input and output: text, tables, progress and passphrase prompts."""
