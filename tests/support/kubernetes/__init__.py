"""`make kubernetes`: the Helm chart on a real one-node Kubernetes cluster in private namespaces."""
