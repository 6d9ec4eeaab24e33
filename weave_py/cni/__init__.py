"""The CNI plugin: a small program in C that runtimes call, and the router's side, which does the work."""
