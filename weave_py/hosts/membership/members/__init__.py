"""The list of a mesh's members: the authority's signed document, the hosts' names, and the commands for both."""
