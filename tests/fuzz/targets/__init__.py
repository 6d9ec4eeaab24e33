"""Fuzz targets, one module for each area. A module defines `TARGETS: dict[str, Target]` and is found by its name."""
