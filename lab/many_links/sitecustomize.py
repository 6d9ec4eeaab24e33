"""Python runs this before the router, for which one link then counts as many."""

from mesh.base import config

config.LIMITS = config.LIMITS._replace(many_links=1)
