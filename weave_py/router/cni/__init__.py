"""The CNI plugin: a small shim in C that container runtimes execute, and the router's side, which does the work."""
