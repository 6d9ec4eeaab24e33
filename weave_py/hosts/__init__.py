"""What plain hosts need beside the router: a mesh that is joined by invitation, Docker and podman, and BGP."""
