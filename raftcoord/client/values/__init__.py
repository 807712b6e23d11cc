"""Converts the values of typed handles and of batches."""
