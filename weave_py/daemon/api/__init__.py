"""The routes of the HTTP API, one module for each group. Source: docs/api.md."""
