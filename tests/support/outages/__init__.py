"""The fault injector and the table of calls for tests/unit/test_outages.py."""
