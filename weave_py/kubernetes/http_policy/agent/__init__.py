"""weave-http, the process that runs the proxies of one node. It has no access to the API server."""
