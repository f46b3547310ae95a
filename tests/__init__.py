"""The test suite. CONTRIBUTING.md describes its layout."""
