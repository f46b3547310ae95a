"""A client of the CSI driver, its processes without Kubernetes, and a program that writes to a volume."""
