"""What users' tests need: pytest fixtures, fault injection and checkers. Not imported in production."""
