# Runs CI for each change. A version tag or a manual run also builds and tests a release.
name: CI

on:
  push:
    branches: [main]
    tags: ["v*"]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    # `.ci/tools` installs Debian's packages.
    container:
      image: rust:1.100-bookworm
      # Some tests create namespaces, to fill a small tmpfs or to run as process 1. Docker's seccomp
      # profile allows that only with this capability, and its AppArmor profile forbids all mounts.
      options: --init --cap-add SYS_ADMIN --security-opt apparmor=unconfined
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: rustup component add clippy rustfmt
      - run: .ci/run

  release:
    if: github.ref_type == 'tag' || github.event_name == 'workflow_dispatch'
    needs: test
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
      - name: Compare the tag with the version
        if: github.ref_type == 'tag'
        run: grep -xF "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - run: sudo apt-get update && sudo apt-get install -y --no-install-recommends qemu-user redis-tools
      - run: .ci/release
      - run: mv "target/dist/${GITHUB_SHA:0:8}" release
      - run: .ci/toolchain deploy/tests/artifacts.py release
      - run: .ci/toolchain cargo test --locked --target aarch64-unknown-linux-gnu -p holdfast-engine --tests
      - uses: actions/upload-artifact@v4
        with:
          name: release
          path: release
      - uses: actions/upload-artifact@v4
        with:
          name: unstripped
          path: target/dist/build/*/release/holdfast-server
