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
      - Your first mesh: docs/tutorial.md
      - One network across sites: docs/sites.md
      - Policies from real traffic: docs/policy-tutorial.md
      - Join clusters: docs/clusters.md
      - examples/README.md
  - How-to guides:
      - Hosts:
          - docs/install.md
          - docs/operating.md
          - docs/docker.md
          - docs/podman.md
          - docs/ipv6.md
          - docs/bgp.md
          - docs/subnet-router.md
          - docs/exit-node.md
          - docs/host-names.md
      - Kubernetes:
          - Install and upgrade: docs/kubernetes.md
          - Encryption: docs/kubernetes-encryption.md
          - Names for pods: docs/kubernetes-dns.md
          - Annotations of pods: docs/kubernetes-pods.md
          - docs/egress-by-name.md
          - docs/flows.md
          - docs/cluster-services.md
          - Monitoring: docs/kubernetes-monitoring.md
      - Migration:
          - From Weave Net: docs/kubernetes-migration.md
          - From Flannel, Calico or Cilium: docs/coming-from-other-networks.md
      - docs/troubleshooting.md
  - Reference:
      - docs/reference/commands.md
      - docs/configuration.md
      - docs/reference/report.md
      - docs/reference/problems.md
      - docs/firewall.md
      - docs/mesh-view.md
      - docs/dns.md
      - docs/api.md
      - docs/cni.md
      - docs/state.md
      - Kubernetes:
          - Variables and readiness: docs/kubernetes-reference.md
          - docs/kubectl-weave.md
          - Events and conditions: docs/kubernetes-events.md
          - docs/network-policy.md
          - docs/cluster-policy.md
          - docs/reference/npc-flags.md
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
      - docs/compatibility.md
      - docs/glossary.md
  - Explanation:
      - docs/architecture.md
      - docs/data-paths.md
      - docs/flow-cache.md
      - docs/direct-routing.md
      - docs/cluster-gateway.md
      - docs/security.md
      - docs/performance.md
  - Project:
      - CHANGELOG.md
      - CONTRIBUTING.md
      - SECURITY.md
