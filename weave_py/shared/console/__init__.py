"""What the commands of `weave` share: requests to the router, arguments, and output. It must import quickly."""
