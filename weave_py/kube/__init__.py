"""A Kubernetes API client on asyncio, and the tasks of an overlay's node in its cluster.

Independent of our other packages.

`config`, `client`: one cluster, requests. `watch`: follow a resource. `peers`: the other nodes. `registry`, `reclaim`:
the object that lists peers, and the removal of departed ones. `node_status`: our node's condition. `membership` runs
all of these.
"""
