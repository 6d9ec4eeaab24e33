"""The daemon's components, one module for each feature, and the modules that only they use."""
