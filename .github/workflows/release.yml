# Builds the files of a release, and keeps them as an artifact of the run. It publishes nothing.
# This workflow has never run: it is only checked by actionlint.
name: release

on:
  push:
    tags: ["**"]

permissions:
  contents: read

jobs:
  files:
    runs-on: ubuntu-24.04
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
      - run: |
          scripts/build-bundle --output dist
          python3 -m pip wheel --no-deps --wheel-dir dist .
          cd dist && sha256sum serfmp-* >SHA256SUMS
      - uses: actions/upload-artifact@v7
        with:
          name: serfmp
          path: dist
          if-no-files-found: error
