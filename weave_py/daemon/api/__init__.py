"""The HTTP API: routes, and the report, status texts, templates and metrics that they serve."""
