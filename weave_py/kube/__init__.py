"""A Kubernetes API client on asyncio.

`config` and `client` make requests, `informer` follows a resource with a `reflector`, and `events` writes Events.
"""

# The value of IPALLOC_RANGE and IPALLOC_RANGE6 that stands for the cluster's pod network (`pod_subnet`).
FROM_CLUSTER = "cluster"
