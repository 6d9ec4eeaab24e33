"""`script/chaos`: injects seeded faults into a mesh of real routers, and checks the invariants after each healing.

`plan` turns a seed into steps, which `runner` executes on a `cluster` with its `switch`: `faults` break and heal it,
`workload` changes containers meanwhile, and `probes` sends frames between them. `delivery`, `checks`, `inspection` and
`doctor` judge the result, `exemptions` lists the deviations that are no violation, and `summary` has the times.
"""
