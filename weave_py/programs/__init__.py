"""The entry points `weaver`, `weave-npc` and `weave-kube`."""
