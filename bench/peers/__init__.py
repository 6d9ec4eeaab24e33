"""Compares the cost of a packet between pods with that in other Kubernetes networks. `__main__.py` has the method."""
