"""`make kubernetes`: the Helm chart on a real one-node Kubernetes cluster in private namespaces.

A run takes about 25 minutes. Four boto3 clients without retries send requests through the Service. On two heavily
loaded cores, none failed, and the slowest took 4.0 s after the leader's pod was deleted (of 2,539 requests), 3.4 s in a
rolling update (5,813), 5.1 s in an update whose new pods could not reach the others (5,499), and 0.5 s while a chunk
server was added (2,886).

The step `user_namespace` is skipped with a containerd before 2.0, such as that of Debian 12.

These were run once without load, and have no scenario: HTTPS, existing Secrets, exports, adding and removing masters,
removing a chunk server, lost and copied volumes, a restore after the loss of all masters' volumes, and the rotation of
the secret. So were csi-sanity and docs/admin/kubernetes-volumes.md, with sidecars built from their source of mid-2026.
"""
