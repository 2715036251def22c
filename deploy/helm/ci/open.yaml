# An open release: every pod that can connect has full access.
security: open
