"""The command `weave`: a table of commands, and one module for each family of them."""
