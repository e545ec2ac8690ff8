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
      image: rust:1.95-bookworm
      # The tests make namespaces, cgroups and loop devices, and leave orphans for an init to reap.
      options: --privileged --cgroupns=host --init
    timeout-minutes: 360
    permissions:
      contents: read
    env:
      # Without KVM the tests fail, instead of falling back to the software CPU.
      FARFORK_TEST_CPU: kvm
    steps:
      - uses: actions/checkout@de0fac2e4500dabe0009e67214ff5f5447ce83dd # v6.0.2
        with:
          persist-credentials: false
          # The upgrade tests build earlier releases.
          fetch-depth: 0
      - name: Check the host
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          test -c /dev/kvm
          grep -qwE 'vmx|svm' /proc/cpuinfo
      # With it, `make` installs the tools that Debian 12 lacks, such as a recent Node.js.
      - name: Install micromamba
        if: matrix.part != 'bench'
        working-directory: /tmp
        run: |
          curl -fsSL --retry 5 -o micromamba.tar.bz2 https://conda.anaconda.org/conda-forge/linux-64/micromamba-2.3.2-0.tar.bz2
          echo '5512233cdd8564a671626081026dc861537a963baa06706baab08fac6f3bb9d2  micromamba.tar.bz2' | sha256sum --check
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
      - uses: actions/upload-artifact@043fb46d1a93c77aae656e7c1c64a875d1fc6a0a # v7.0.1
        if: always()
        with:
          name: ${{ matrix.part }}
          path: |
            targets.html
            target/nextest/*/junit.xml
            target/soak/soak.json
          retention-days: 30
