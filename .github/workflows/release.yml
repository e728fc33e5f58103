# A tag publishes a release. Started by hand, this is a rehearsal that publishes nothing. CONTRIBUTING.md has the set-up.
name: Release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

# The jobs that compile run the build scripts of dependencies, so they can write nowhere.
permissions:
  contents: read

concurrency: release-${{ github.ref }}

env:
  REGISTRY: ${{ vars.REGISTRY }}

jobs:
  version:
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - run: ': "${REGISTRY:?set this variable of the repository, as CONTRIBUTING.md describes}"'
      - run: scripts/release check ${TAG:+"$TAG"}
        env:
          TAG: ${{ github.ref_type == 'tag' && github.ref_name || '' }}

  test:
    needs: version
    uses: ./.github/workflows/ci.yml

  build:
    needs: version
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    strategy:
      matrix:
        include:
          - {architecture: x86_64, options: ""}
          - {architecture: aarch64, options: --target aarch64-unknown-linux-gnu}
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - run: .github/in-debian scripts/package ${{ matrix.options }} --out target/dist
        env:
          NEXUS_PYTHON_DISTRIBUTION: ${{ vars.NEXUS_PYTHON_DISTRIBUTION }}
          DEBFULLNAME: ${{ vars.DEBFULLNAME }}
          DEBEMAIL: ${{ vars.DEBEMAIL }}
      - uses: actions/upload-artifact@v6
        with:
          name: packages-${{ matrix.architecture }}
          path: target/dist
          if-no-files-found: error

  assemble:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v7
        with:
          pattern: packages-*
          merge-multiple: true
          path: target/dist
      - run: scripts/release assemble target/dist "$REGISTRY"
      - uses: actions/upload-artifact@v6
        with:
          name: release
          path: target/dist
          if-no-files-found: error

  # As an ordinary user on an unchanged Ubuntu, so with the package's AppArmor profile.
  install:
    needs: assemble
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v7
        with:
          name: release
          path: target/dist
      - run: sudo apt-get update && sudo apt-get install -y ./target/dist/*_"$(dpkg --print-architecture)".deb
      - run: integration/suites/cli/installed.sh /usr/bin/nexus-fuse

  publish:
    if: github.event_name == 'push'
    needs: [test, install]
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    environment: release
    permissions:
      contents: write
      packages: write
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v7
        with:
          name: release
          path: target/dist
      - run: scripts/release push target/dist "$REGISTRY"
        env:
          REGISTRY_USER: ${{ github.actor }}
          REGISTRY_PASSWORD: ${{ github.token }}
      - run: scripts/release notes "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" "$REGISTRY" >target/notes.md
      - run: gh release create "$GITHUB_REF_NAME" --verify-tag --notes-file target/notes.md target/dist/*
        env:
          GH_TOKEN: ${{ github.token }}

  pypi:
    if: vars.PUBLISH_TO_PYPI == 'true'
    needs: publish
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    environment: pypi
    permissions:
      id-token: write
    steps:
      - uses: actions/download-artifact@v7
        with:
          name: release
          path: target/dist
      - run: mkdir dist && mv target/dist/*.whl dist
      - uses: pypa/gh-action-pypi-publish@release/v1
