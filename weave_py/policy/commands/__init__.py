"""The command `weave npc`."""
