"""HTTPPolicy: rules by method, path and header, enforced by an HAProxy in the pod's network namespace.

A pod's *proxy* is that HAProxy with the rules that redirect connections to it. Two processes share the work:

    weave-npc     `model` -> `planner`, `rules` -> `sessions`    plans the proxies, and closes ports that lack theirs
                                                      | `wire`
    weave-http                                     `agent`       runs the proxies, and reports which are in force

Neither stores anything that the other needs, so each can restart while requests go on.
"""
