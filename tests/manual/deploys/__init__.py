"""The deploys that `test_application_changes.py` runs."""
