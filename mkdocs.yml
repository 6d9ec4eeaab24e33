# The documentation as a site: script/docs. Paths are relative to the repository's root; see docs/mkdocs_hooks.py.
site_name: weave_py
strict: true
# The pages can also be read from a directory, without a web server.
use_directory_urls: false
hooks: [docs/mkdocs_hooks.py]
watch: [README.md, CHANGELOG.md, CONTRIBUTING.md]
exclude_docs: |
  mkdocs_hooks.py
  __pycache__/
validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

theme:
  name: material
  # Web fonts would be loaded from Google.
  font: false
  logo: weave_py/router/monitor/static/icon.svg
  favicon: weave_py/router/monitor/static/icon.svg
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default, primary: black}
    - {media: "(prefers-color-scheme: dark)", scheme: slate, primary: black}
  features: [content.code.copy, navigation.footer, search.highlight]
extra_css: [docs/site.css]
extra_javascript: [docs/site.js]
plugins:
  # Variables and metrics stay whole, so that a search for one finds only its pages.
  - search: {separator: '[\s\-,:=()"/]+|\.(?!\d)'}

markdown_extensions:
  - tables
  - toc:
      permalink: true
      # The anchors that GitHub gives to headings.
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}
  - pymdownx.highlight
  - pymdownx.superfences:
      custom_fences:
        - {name: mermaid, class: mermaid, format: !!python/name:pymdownx.superfences.fence_code_format ""}

nav:
  - Start:
      - Overview: README.md
      - docs/concepts.md
      - Examples: examples/README.md
      - docs/limits.md
      - docs/performance.md
  - Hosts:
      - Your first mesh: docs/hosts/tutorial.md
      - Install and uninstall: docs/hosts/install.md
      - Operate: docs/hosts/operating.md
      - Docker: docs/hosts/docker.md
      - podman: docs/hosts/podman.md
      - Sites and NAT: docs/hosts/sites.md
      - Routing and BGP: docs/hosts/routing.md
      - Access rules: docs/hosts/access.md
      - Invite a contractor: docs/hosts/contractor.md
  - Kubernetes:
      - Install and uninstall: docs/kubernetes/install.md
      - Operate: docs/kubernetes/operating.md
      - Pods: docs/kubernetes/pods.md
      - Variables and readiness: docs/kubernetes/reference.md
  - Policy:
      - Tutorial: docs/policy/tutorial.md
      - docs/policy/network-policy.md
      - docs/policy/cluster-policy.md
      - docs/policy/nodes.md
      - docs/policy/egress-by-name.md
      - docs/policy/flows.md
      - HTTPPolicy (beta): docs/policy/http.md
      - Over another network (beta): docs/policy/other-networks.md
  - Clusters (beta):
      - Tutorial: docs/clusters/tutorial.md
      - Operate: docs/clusters/operating.md
  - Operating:
      - docs/firewall.md
      - docs/mtu.md
      - docs/encryption.md
      - docs/dns.md
      - docs/ipv6.md
      - docs/monitoring.md
      - docs/backup.md
      - docs/upgrade.md
      - docs/migrate.md
      - docs/troubleshooting.md
      - docs/security.md
  - Reference:
      - docs/reference/commands.md
      - docs/reference/configuration.md
      - docs/reference/npc-flags.md
      - docs/reference/problems.md
      - docs/reference/api.md
      - docs/reference/cni.md
      - CHANGELOG.md
  - Internals:
      - docs/internals/architecture.md
      - docs/internals/data-paths.md
      - Protocol:
          - Overview: docs/protocol/README.md
          - docs/protocol/handshake.md
          - docs/protocol/gossip.md
          - docs/protocol/topology.md
          - docs/protocol/gob.md
          - docs/protocol/ipam.md
          - docs/protocol/dns.md
          - docs/protocol/sleeve.md
          - docs/protocol/vxlan.md
          - docs/protocol/failover.md
          - docs/protocol/nat.md
          - docs/protocol/tcp-frames.md
          - docs/protocol/relays.md
          - docs/protocol/flows.md
          - docs/protocol/host-keys.md
          - docs/protocol/clusters.md
          - docs/protocol/exports.md
          - docs/protocol/extensions.md
      - CONTRIBUTING.md
      - SECURITY.md
