"""A test network of hosts and containers in network namespaces, for the demo, tests and benchmarks."""
