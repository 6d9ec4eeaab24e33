"""Removes the routes to joined clusters when this node leaves the mesh, or returns to Weave Net."""

from weave_py.clusters.alias_routes import remove_routes

reset = hand_back = remove_routes
