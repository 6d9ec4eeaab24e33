"""An HTTP/1.1 server with connection limits and rate limits for each client, and a client for local sockets."""
