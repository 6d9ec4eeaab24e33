"""The state on disk: an SQLite file with its schemas, and conversion from and to Weave Net's Bolt file."""
