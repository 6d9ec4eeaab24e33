"""A Kubernetes API client on asyncio, and the tasks that keep a router in step with its cluster.

`config` and `client` make requests, and `watch` follows a resource with a `reflector`. `peers` derives dial targets
from nodes. `registry` and `reclaim` list peers in a ConfigMap and remove departed ones. `node_status` sets our node's
condition. `membership` runs all of these. `events` writes Events.
"""

# The value of IPALLOC_RANGE and IPALLOC_RANGE6 that stands for the cluster's pod network (`pod_subnet`).
FROM_CLUSTER = "cluster"
