"""Sets up the data paths on this host. `builders` has their list, and `assembly` presents them as one object."""
