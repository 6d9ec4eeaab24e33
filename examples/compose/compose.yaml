# Two services on the mesh, for hosts that have joined it:
#
#     docker compose up -d          # or 'up -d web' on one host, and 'up -d db' on another
#     docker compose exec web wget -qO- http://db:8080/hostname
#
# From a container on any host:
#
#     docker run --rm --network weave --dns 172.17.0.1 busybox wget -qO- http://db.weave.local:8080/hostname
services:
  web: &service
    image: busybox
    command: httpd -f -p 8080 -h /etc
    # As process 1, httpd ignores SIGTERM.
    stop_signal: SIGKILL
    restart: always
    networks: [weave]
    # The router, on Docker's bridge: Docker's own resolver knows the services of one host only.
    # With "dns": ["172.17.0.1"] in /etc/docker/daemon.json, no service needs this.
    dns: 172.17.0.1
  db: *service

networks:
  # The router creates it on each host.
  weave: {external: true}
