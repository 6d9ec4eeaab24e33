"""A Kubernetes API client on asyncio.

`config` and `client` make requests, `informer` follows a resource with a `reflector`, and `events` writes Events.
"""

# The value of IPALLOC_RANGE and IPALLOC_RANGE6 that stands for the cluster's pod network (`pod_subnet`).
FROM_CLUSTER = "cluster"
# What an unset IPALLOC_RANGE stands for: the range on which the routers have agreed.
FROM_MESH = "mesh"
# The range of an existing mesh that has recorded none, such as Weave Net's without IPALLOC_RANGE.
DEFAULT_RANGE = "10.32.0.0/12"
# The values of EXPECT_NPC that turn network policy off.
NPC_OFF_VALUES = ("0", "false")
