# Two services on a network of the mesh, for hosts that have a router:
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
    networks: [mesh]
    # The router, on Docker's bridge: Docker's own resolver knows the services of one host only.
    # With "dns": ["172.17.0.1"] in /etc/docker/daemon.json, no service needs this.
    dns: 172.17.0.1
  db: *service

networks:
  # With the subnet of the routers' range. Networks of one subnet are one network, whatever their names and hosts.
  mesh:
    driver: weavemesh
    # Without it, multicast leaves by Docker's own bridge, and stays on its host.
    driver_opts: {works.weave.multicast: "true"}
    ipam:
      driver: weavemesh
      config: [{subnet: 10.32.0.0/12}]
