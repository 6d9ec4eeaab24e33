"""Creates the data paths on this host."""
