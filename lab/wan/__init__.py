"""A wide-area network of namespaces: sites behind NAT gateways, with delay, loss, rate limits and black holes."""
