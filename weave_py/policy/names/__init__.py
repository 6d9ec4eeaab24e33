"""Egress by DNS name: holds a DNS response until its addresses are allowed. Source: docs/policy/egress-by-name.md.

    resolver -> NFQUEUE -> pod        the response waits in the kernel, and leaves unchanged
                   |
                learner               a process of its own, so that a busy controller delays no lookup
                   |
    table weave_npc                   one set for each pattern and family; the sets outlive all processes

weave-npc creates the sets and supervises the learner, which writes their elements. Whatever fails, responses pass and
the sets stay as they are: DNS fails open, and policy stays closed.
"""
