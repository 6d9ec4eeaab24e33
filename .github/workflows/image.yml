name: Image

on:
  pull_request:
    paths: [Dockerfile, .dockerignore, deploy/requirements.txt, setup.py, sleeve/core/**, .github/workflows/image.yml]
  workflow_dispatch:
  workflow_call:
    inputs:
      push:
        description: Push the image to the repository's registry
        type: boolean
        default: false

# No permissions here: they would also limit the release, which grants the right to push.
jobs:
  image:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - id: image
        run: echo "name=ghcr.io/${GITHUB_REPOSITORY,,}:$(python3 -c 'import weave_py; print(weave_py.__version__)')" >>"$GITHUB_OUTPUT"
      - uses: docker/setup-qemu-action@29109295f81e9208d7d86ff1c6c12d2833863392 # v3.6.0
      - uses: docker/setup-buildx-action@e468171a9de216ec08956ac3ada2f0791b6bd435 # v3.11.1
      - if: inputs.push
        uses: docker/login-action@5e57cd118135c172c3672efd75eb46360885c0ef # v3.6.0
        with:
          registry: ghcr.io
          username: ${{ github.actor }}
          password: ${{ github.token }}
      - uses: docker/build-push-action@263435318d21b8e681c14492fe198d362a7d2c83 # v6.18.0
        with:
          context: .
          platforms: linux/amd64,linux/arm64
          build-args: REVISION=${{ github.sha }}
          labels: org.opencontainers.image.source=${{ github.server_url }}/${{ github.repository }}
          tags: ${{ steps.image.outputs.name }}
          sbom: true
          push: ${{ inputs.push == true }}
