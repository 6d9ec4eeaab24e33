"""weave-http, the process that runs the guards of one node. It has no access to the API server."""
