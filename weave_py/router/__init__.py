"""The router `weaver`: a list of components, which `daemon` assembles and runs."""
