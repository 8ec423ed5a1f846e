"""Users, tokens, secrets and the audit log."""
