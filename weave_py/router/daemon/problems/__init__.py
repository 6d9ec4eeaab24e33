"""What can be wrong with the router's process, its state file and the kernel."""
