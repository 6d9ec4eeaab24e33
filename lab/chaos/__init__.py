"""`script/chaos`: injects seeded faults into a mesh of real routers, and checks the invariants after each healing.

`plan` turns a seed into steps, which `runner` executes on a `cluster` and its `switch`. `faults` injects and heals the
faults, and `workload` changes containers meanwhile. `probes` sends frames between them, and `flows` keeps connections,
also through `services`. `delivery`, `frames`, `fast_paths`, `checks`, `inspection` and `doctor` check the result.
`exemptions` lists tolerated deviations, `starvation` detects an overloaded machine, and `summary` prints the times.
"""
