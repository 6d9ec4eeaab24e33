"""The previous place of `weave_py.host.repair`, until the daemon imports that module."""

from weave_py.host.repair import BridgeEvents, BridgeGuard, Shape

__all__ = ["BridgeEvents", "BridgeGuard", "Shape"]
