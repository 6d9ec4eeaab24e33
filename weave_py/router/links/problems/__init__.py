"""What can be wrong with connections, and with the paths that frames take."""
