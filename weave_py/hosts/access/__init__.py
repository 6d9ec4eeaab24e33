"""Access rules: one file, signed by the authority, says who may connect to what in a joined mesh.

`rules` parses the file, and `section` keeps its text in the authority's document. Each router learns who has which
address (`addresses`), and sends that with the rules to a `weave-npc` of its own (`component`, `child`, `npc`). There
and in the commands, `translation` turns both into the pods and policies of `weave_py.policy`, the one policy engine.
Source: docs/hosts/access.md.
"""
