"""Tests of the dashboard in both Chromium and Firefox, and over HTTPS behind nginx."""
