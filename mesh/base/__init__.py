"""Types, settings, timers and rate limits that all parts of the mesh share."""
