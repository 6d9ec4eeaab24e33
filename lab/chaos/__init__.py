"""`script/chaos`: injects seeded faults into a mesh of real routers, and checks the invariants after each healing.

`plan` turns a seed into steps, which `runner` executes on a `cluster` and its `switch`. `faults` injects and heals the
faults, `workload` changes containers meanwhile, and `probes` sends frames between them. `delivery`, `checks`,
`inspection` and `doctor` check the result, `exemptions` lists tolerated deviations, and `summary` prints the times.
"""
