"""Thin wrappers around operating system facilities."""
