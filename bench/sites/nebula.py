"""Runs Nebula on the hosts of a wide-area network. Hubs are its lighthouses and relays. Source: nebula.yml(5)."""

import json
import subprocess
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

from lab.net import inside, run
from lab.wan.network import SiteHost
from lab.wan.testbed import Program, Wan

_PORT = 4242
_ALLOW_ALL = [{"port": "any", "proto": "any", "host": "any"}]


class NebulaWan(Wan):
    """A network with Nebula in place of routers. Hosts have their overlay addresses themselves."""

    uses_relays = True

    def __init__(self, prefix: str, directory: Path, password: str | None, fastdp: bool) -> None:
        super().__init__(prefix, directory, password, fastdp)
        self._processes: dict[SiteHost, subprocess.Popen[bytes]] = {}

    def start_star(
        self, hubs: Sequence[SiteHost], *flags: str, programs: Mapping[SiteHost, Program] | None = None
    ) -> float:
        """Start the hubs and then the other hosts. Returns the time between the two."""
        authority = self.directory / "ca"
        run("nebula-cert", "ca", "-name", "lab", "-out-crt", f"{authority}.crt", "-out-key", f"{authority}.key")
        for host in self.hosts:
            self._write_configuration(host, [] if host in hubs else hubs, authority)
            self.containers[host] = host.namespace
        for hub in hubs:
            self._start_process(hub)
        # A host that finds no lighthouse reports to it only at its next interval.
        time.sleep(1)
        started = time.monotonic()
        for host in self.hosts:
            if host not in hubs:
                self._start_process(host)
        return started

    def _write_configuration(self, host: SiteHost, hubs: Sequence[SiteHost], authority: Path) -> None:
        base = self.directory / host.name
        signer = ("-ca-crt", f"{authority}.crt", "-ca-key", f"{authority}.key")
        outputs = ("-out-crt", f"{base}.crt", "-out-key", f"{base}.key")
        run("nebula-cert", "sign", *signer, "-name", host.name, "-ip", f"{host.overlay}/12", *outputs)
        addresses = [hub.overlay for hub in hubs]
        configuration = {
            "pki": {"ca": f"{authority}.crt", "cert": f"{base}.crt", "key": f"{base}.key"},
            "listen": {"host": "0.0.0.0", "port": _PORT},
            "static_host_map": {hub.overlay: [f"{hub.public}:{_PORT}"] for hub in hubs},
            "lighthouse": {"am_lighthouse": not hubs, "hosts": addresses},
            "punchy": {"punch": True, "respond": True},
            "relay": {"am_relay": not hubs, "relays": addresses, "use_relays": self.uses_relays},
            "tun": {"dev": "nebula1"},
            "firewall": {"inbound": _ALLOW_ALL, "outbound": _ALLOW_ALL},
        }
        Path(f"{base}.yml").write_text(json.dumps(configuration))

    def _start_process(self, host: SiteHost) -> None:
        command = inside(host.namespace, "nebula", "-config", f"{self.directory / host.name}.yml")
        self._processes[host] = subprocess.Popen(
            command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, start_new_session=True
        )

    def _find_process_group(self, host: SiteHost) -> int:
        return self._processes[host].pid

    def kill(self, host: SiteHost) -> None:
        self._processes[host].kill()
        self._processes[host].wait()

    def remove(self) -> None:
        for host in self._processes:
            self.kill(host)
        super().remove()


class NebulaWanWithoutRelays(NebulaWan):
    """Nebula 1.6 keeps a relayed tunnel once it has one, so it punches more holes without relays."""

    uses_relays = False
