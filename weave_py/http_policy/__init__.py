"""HTTPPolicy: rules by method, path and header, enforced by an HAProxy in the pod's network namespace.

A pod's proxy, with the rules that redirect connections to it, is its *guard*. Two processes share the work:

    weave-npc     `model` -> `planner`, `rules` -> `sessions`    plans the guards, and closes ports that lack theirs
                                                      | `wire`
    weave-http                                     `agent`       runs the guards, and reports which are in force

Neither stores anything that the other needs, so each can restart while requests go on.
"""
