"""The bridge `weave`, its TAP port and its addresses."""
