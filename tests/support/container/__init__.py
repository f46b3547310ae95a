"""Builds the container image without an image registry, and tests it with podman (`make container`)."""
