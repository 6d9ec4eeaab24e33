"""What can be wrong with the bridge, and with the routes and firewalls around it."""
