"""Ends the access rules on a host whose keys were turned off."""
