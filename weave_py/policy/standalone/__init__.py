"""`weave-npc --standalone`: network policy over the network of Flannel, or of the CNI plugins `bridge` and `ptp`.

No router reports CNI ADD and DEL. Instead, `results` reads the container runtime's record of them, `wiring` finds their
ports in the kernel, and `gate` keeps each new port closed until its rules are in force. `component` runs these around
every commit. `commands` has the steps of `kubectl weave`, and `removal` the steps of `helm uninstall`.
"""
