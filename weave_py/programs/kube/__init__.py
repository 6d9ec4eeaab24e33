"""The router in a pod of a DaemonSet: environment variables, preparation of the node, start, names for pods."""
