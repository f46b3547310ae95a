"""Thin wrappers around operating system facilities. The client differs between Linux, macOS and Windows only here."""
