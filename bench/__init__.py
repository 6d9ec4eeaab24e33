"""Benchmarks. Each one measures weave_py and a named reference program in the same run."""
