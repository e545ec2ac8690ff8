# Runs the tests and the benchmarks on hardware KVM, which GitHub's Linux runners have. The weekly run adds the soak.
name: KVM

on:
  push:
    branches: ["**"]
  schedule:
    - cron: "17 2 * * 0"
  workflow_dispatch:

permissions: {}

concurrency:
  group: kvm-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  kvm:
    strategy:
      fail-fast: false
      matrix:
        part: ${{ fromJSON(github.event_name == 'push' && '["test-all", "bench"]' || '["soak", "bench"]') }}
    runs-on: ubuntu-24.04
    container:
      image: rust:1.100-bookworm
      # The tests make namespaces, cgroups and loop devices, and leave orphans for an init to reap.
      options: --privileged --cgroupns=host --init
    timeout-minutes: 360
    permissions:
      contents: read
    env:
      # Without KVM the tests fail, instead of falling back to the software CPU.
      FARFORK_TEST_CPU: kvm
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - name: Check the host
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          test -c /dev/kvm
          grep -qwE 'vmx|svm' /proc/cpuinfo
      # With it, `make` installs the tools that Debian 12 lacks, such as Node.js 26.
      - name: Install micromamba
        if: matrix.part != 'bench'
        working-directory: /tmp
        run: |
          curl -fsSL --retry 5 -o micromamba.tar.bz2 https://conda.anaconda.org/conda-forge/linux-64/micromamba-2.9.0-0.tar.bz2
          echo '8761c382127e6363bd9e0a2451aa3ef90d071a79133f736e2f759a3bf13040dd  micromamba.tar.bz2' | sha256sum --check
          tar -xjf micromamba.tar.bz2 -C /usr/local bin/micromamba
      - name: Test
        if: matrix.part != 'bench'
        env:
          TARGET: ${{ matrix.part }}
        # With CI=true, a test that is skipped for a feature that the runner lacks would be a failure.
        run: CI=false make "$TARGET"
      - name: Measure
        if: matrix.part == 'bench'
        run: |
          make guest
          cargo build --release --package farfork --package farfork-bench --features farfork/bench
          ln -s bench target/release/farfork-bench
          # The full run needs more memory than a runner has.
          target/release/farfork bench --targets --quick --report targets.html
      - uses: actions/upload-artifact@cf430e030ddbb5b0abf93d22962f4752f3646cd9 # v7.0.2
        if: always()
        with:
          name: ${{ matrix.part }}
          path: |
            targets.html
            target/nextest/*/junit.xml
            target/soak/soak.json
          retention-days: 30
