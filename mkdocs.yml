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
  logo: weave_py/monitor/static/icon.svg
  favicon: weave_py/monitor/static/icon.svg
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
  - Overview: README.md
  - docs/concepts.md
  - Tutorials:
      - Your first mesh: docs/hosts/tutorial.md
      - One network across sites: docs/hosts/sites.md
      - Policies from real traffic: docs/policy/tutorial.md
      - Policy for HTTP requests: docs/policy/http.md
      - Policies over Flannel: docs/policy/other-networks.md
      - Join clusters: docs/clusters/tutorial.md
      - examples/README.md
  - How-to guides:
      - Hosts:
          - docs/hosts/install.md
          - docs/hosts/operating.md
          - docs/hosts/docker.md
          - docs/hosts/podman.md
          - docs/hosts/ipv6.md
          - docs/hosts/bgp.md
          - docs/hosts/subnet-router.md
          - docs/hosts/exit-node.md
          - docs/hosts/host-names.md
      - Kubernetes:
          - Install and upgrade: docs/kubernetes/install.md
          - Encryption: docs/kubernetes/encryption.md
          - Names for pods: docs/kubernetes/dns.md
          - The pod range: docs/kubernetes/pod-range.md
          - Annotations of pods: docs/kubernetes/pods.md
          - docs/policy/egress-by-name.md
          - docs/policy/flows.md
          - docs/clusters/services.md
          - docs/clusters/helm.md
          - Monitoring: docs/kubernetes/monitoring.md
      - Migration:
          - From Weave Net: docs/kubernetes/migration.md
          - From Flannel, Calico or Cilium: docs/kubernetes/coming-from-other-networks.md
      - Troubleshooting:
          - Hosts: docs/troubleshooting.md
          - Kubernetes: docs/kubernetes/troubleshooting.md
  - Reference:
      - docs/reference/commands.md
      - docs/reference/configuration.md
      - docs/reference/report.md
      - docs/reference/problems.md
      - docs/reference/firewall.md
      - docs/reference/monitor.md
      - docs/reference/dns.md
      - docs/reference/api.md
      - docs/reference/cni.md
      - docs/reference/state.md
      - Hosts:
          - docs/reference/service.md
          - docs/reference/passwords.md
          - docs/reference/links.md
          - docs/reference/bridge.md
          - docs/reference/docker.md
          - docs/reference/podman.md
          - docs/reference/ipv6.md
          - docs/reference/bgp.md
          - docs/reference/releases.md
      - Kubernetes:
          - Variables and readiness: docs/kubernetes/reference.md
          - docs/kubernetes/kubectl-weave.md
          - Events and conditions: docs/kubernetes/events.md
          - docs/reference/chart.md
          - docs/reference/pods.md
          - docs/reference/pod-dns.md
      - Policy:
          - docs/policy/network-policy.md
          - docs/policy/cluster-policy.md
          - docs/reference/http-policy.md
          - docs/reference/npc-flags.md
          - docs/reference/egress-by-name.md
          - docs/reference/standalone.md
          - docs/reference/flows.md
      - Clusters:
          - docs/reference/clusters.md
          - docs/reference/cluster-services.md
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
          - docs/protocol/clusters.md
          - docs/protocol/exports.md
          - docs/protocol/extensions.md
      - docs/reference/compatibility.md
      - docs/reference/glossary.md
  - Explanation:
      - docs/internals/architecture.md
      - docs/internals/data-paths.md
      - docs/internals/flow-cache.md
      - docs/internals/direct-routing.md
      - docs/clusters/gateway.md
      - docs/security.md
      - docs/performance.md
  - Project:
      - CHANGELOG.md
      - CONTRIBUTING.md
      - SECURITY.md
