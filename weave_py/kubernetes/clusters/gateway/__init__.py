"""`weave-kube gateway`: connects this cluster to others (docs/internals/data-paths.md).

Two replicas run on the pod network. The one that holds the Lease is a router of the gateways' mesh, and translates
between pod addresses and aliases. `process` lists the components and runs them.
"""
