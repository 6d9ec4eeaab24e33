"""The benchmark of a busy Kubernetes node. `__main__` describes it, and `scenario` puts the loads together."""
