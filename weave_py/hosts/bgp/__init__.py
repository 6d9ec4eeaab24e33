"""BGP export: lets other networks reach containers without NAT.

The router does not implement BGP. It turns its part of the address ring into `prefixes`, and keeps those in a routing
table that no rule consults (`exported_routes`). A BGP daemon announces that table; `commands` prints a configuration
for BIRD.
"""
