"""HTML reports: one page per run, and an index."""
