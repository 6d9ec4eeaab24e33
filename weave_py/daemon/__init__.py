"""The router process: assembles the packages mesh, overlay, sleeve, fastdp, ipam, dns and host."""
