"""What the scenarios share: clusters, load generators, statistics and reports."""
