"""A differential test: real routers must do the same with and without their fast paths. See CONTRIBUTING.md."""
