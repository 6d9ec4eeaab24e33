"""Observed flows: who talks to whom, and what a policy would do to that. Source: docs/policy/flows.md.

    kernel           counts first packets by address and port             weave_py.policy.compiler.flow_counters
    weave-npc        adds the counters' growth to a history by workload   recorder, history, storage
    router           asks all nodes for their histories and merges them   monitor, gathering, wire
    weave npc        shows them, tries policies on them, learns policies  policy_file, evaluation, learning

Nothing is gossiped, and nothing is kept for a single connection.
"""
