"""The parts of `kubectl weave check` without I/O: its test objects, its table, and the causes of failed probes."""
