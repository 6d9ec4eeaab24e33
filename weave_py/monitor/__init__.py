"""The view of the whole mesh: routers exchange states and events of their nodes, and serve a page that shows them."""
