# Builds a tag, pushes its image, and drafts a release with all files. See internals/releasing.md.
name: release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  ci:
    uses: ./.github/workflows/ci.yml

  release:
    needs: ci
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    permissions:
      contents: write
      packages: write
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
        with:
          tools: micromamba kubernetes-helm=4
      - run: cargo xtask release check "$GITHUB_REF_NAME"
      - run: cargo xtask audit
      # The name of an image must be in lower case.
      - run: cargo xtask release build --repository "ghcr.io/${GITHUB_REPOSITORY,,}"
      - env:
          GH_TOKEN: ${{ github.token }}
        run: |
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          cargo xtask release publish --repository "ghcr.io/${GITHUB_REPOSITORY,,}"
