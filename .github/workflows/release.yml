# Builds the files of a release, and keeps them as an artifact of the run. It publishes nothing.
# This workflow has never run: it is only checked by actionlint.
name: release

on:
  push:
    tags: ["**"]

permissions:
  contents: read

jobs:
  # The bundle is built natively for each architecture.
  build:
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 30
    container:
      image: debian:12
    steps:
      # With git, the files get the time of the commit.
      - run: |
          apt-get update -q
          apt-get install -qy --no-install-recommends git ca-certificates binutils rpm python3-pip
          git config --system safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/checkout@v7
      - name: Check that the tag is the version, with or without a leading v
        run: grep -Fx "__version__ = \"${GITHUB_REF_NAME#v}\"" serfmp/__init__.py
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - run: scripts/build-bundle --output dist
      - name: Build the wheel, which is the same for all architectures
        if: runner.arch == 'X64'
        run: python3 -m pip wheel --no-deps --wheel-dir dist .
      - uses: actions/upload-artifact@v7
        with:
          name: part-${{ runner.arch }}
          path: dist
          if-no-files-found: error
          retention-days: 1

  files:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/download-artifact@v8
        with:
          pattern: part-*
          merge-multiple: true
          path: dist
      - run: cd dist && sha256sum serfmp-* >SHA256SUMS
      - uses: actions/upload-artifact@v7
        with:
          name: serfmp
          path: dist
          if-no-files-found: error
