"""Client sessions: request dispatch and retries, keepalives and leader discovery."""
