"""The Multi-Cluster Services API (KEP-1645) in the gateway. Begin with `controller.py`.

    API server -> cache -> exporter -> catalog <- gossip -> other gateways' catalogs
    catalog and cache -> merge -> imports and conditions -> API server -> name_server (clusterset.local)

`model` has the types; `objects` reads them from Kubernetes objects, and `wire` from gossip.
"""
