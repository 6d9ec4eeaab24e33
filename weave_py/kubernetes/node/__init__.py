"""The router on a Kubernetes node, and the steps of `kubectl weave` that run in its image.

`init` prepares the node and `router` starts the router. `peers` derives dial targets from Nodes, `registry` and
`reclaim` list peers in a ConfigMap and remove departed ones, and `node_status` sets the node's condition. `node_sync`
runs these, and `component` connects it with the router.
"""
