"""The Container Storage Interface (CSI) driver, which gives Kubernetes shared volumes. See docs/internals/csi.md."""
