"""Joins Kubernetes clusters through a second mesh between their gateways (docs/protocol/clusters.md).

`token`, `secret` and `state` are the formats of the invitation, the Secret and the ConfigMap. `members` decides who
belongs to the mesh, `aliases` which addresses each cluster has there, and `links` who may connect. `members_channel`
runs them on a router. `services` exports and imports Services.
"""
