# Builds a release from a tag, and publishes it. CONTRIBUTING.md describes the procedure.
name: Release

on:
  push:
    tags: ["v[0-9]+.[0-9]+.[0-9]+"]

permissions: {}

jobs:
  build:
    runs-on: ubuntu-24.04
    # Guests are built from the packages of Debian 12, whose glibc is also the oldest that farfork supports.
    container: rust:1.100-bookworm
    timeout-minutes: 120
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/setup-node@8fccf151e3ba8038c300f83b40c8fd1e94f9c5ce # v7.2.0
        with:
          node-version: 26
          package-manager-cache: false
      - name: Build
        run: |
          # The checkout belongs to the runner's user, not the container's.
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          make release TAG="$GITHUB_REF_NAME"
      - uses: actions/upload-artifact@cf430e030ddbb5b0abf93d22962f4752f3646cd9 # v7.0.2
        with:
          name: release
          path: target/release-files
          if-no-files-found: error
          compression-level: 0
          retention-days: 7

  # The command line without the node, for hosts that only use a cluster.
  client:
    strategy:
      matrix:
        include:
          - { runner: macos-15, target: aarch64-apple-darwin }
          - { runner: macos-15, target: x86_64-apple-darwin }
          # The container keeps the program from needing the runner's newer glibc.
          - { runner: ubuntu-24.04-arm, target: aarch64-unknown-linux-gnu, container: "rust:1.100-bookworm" }
          - { runner: ubuntu-24.04, target: x86_64-unknown-linux-gnu, container: "rust:1.100-bookworm" }
    runs-on: ${{ matrix.runner }}
    container: ${{ matrix.container }}
    timeout-minutes: 60
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - name: Build
        env:
          TARGET: ${{ matrix.target }}
        run: |
          rustup toolchain install 1.100 --profile minimal --target "$TARGET"
          cargo +1.100 build --locked --release --package farfork --no-default-features --target "$TARGET"
          cp LICENSE "target/$TARGET/release"
          tar -czf "farfork-client-${GITHUB_REF_NAME#v}-$TARGET.tar.gz" -C "target/$TARGET/release" farfork LICENSE
      - uses: actions/upload-artifact@cf430e030ddbb5b0abf93d22962f4752f3646cd9 # v7.0.2
        with:
          name: client-${{ matrix.target }}
          path: farfork-client-*.tar.gz
          if-no-files-found: error
          compression-level: 0
          retention-days: 7

  # Only this job may write, and it runs no code of the repository or its dependencies.
  publish:
    needs: [build, client]
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: write
      packages: write
    steps:
      - uses: actions/download-artifact@9000827ccba6bdab643e8b6fd33ac0654aef8333 # v8.0.2
        with:
          merge-multiple: true
      - name: Publish
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          sha256sum --check SHA256SUMS
          sha256sum farfork-client-* >>SHA256SUMS
          version=${GITHUB_REF_NAME#v}
          skopeo login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          skopeo copy --preserve-digests "oci-archive:farfork-image-$version.tar" "docker://ghcr.io/${GH_REPO,,}:$version"
          gh release create "$GITHUB_REF_NAME" --verify-tag --title "farfork $GITHUB_REF_NAME" \
            --notes "See [the changelog]($GITHUB_SERVER_URL/$GH_REPO/blob/$GITHUB_REF_NAME/CHANGELOG.md) before upgrading." \
            SHA256SUMS farfork*
