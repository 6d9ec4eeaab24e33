"""One module for each command. Its function `run` returns the exit code, or raises PluginError or KubectlError."""
