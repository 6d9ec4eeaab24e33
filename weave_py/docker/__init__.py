"""Docker hosts: a network plugin that allocates the mesh's addresses, and names that follow Docker's events."""
