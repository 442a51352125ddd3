# Publishes a release for each tag such as v1.2.0. See docs/releasing.md.
name: release

on:
  push:
    tags: ["v[0-9]*"]

permissions:
  contents: read

defaults:
  run:
    shell: bash

jobs:
  checks:
    uses: ./.github/workflows/checks.yml

  linux:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    container:
      image: rust:1.100-bookworm
      # The test creates namespaces and mounts.
      options: --privileged
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/python
      - name: Install system packages
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          tests/packages debhelper qemu-user libc6-arm64-cross binutils-aarch64-linux-gnu
      - run: deploy/release "${GITHUB_REF_NAME#v}" --out target/files
      - run: tests/deploy/release/run --release target/files
      - uses: actions/upload-artifact@v4
        with:
          name: linux
          path: target/files
          if-no-files-found: error

  macos:
    # The release runs the programs to generate their manual pages, so each architecture has its own machine.
    strategy:
      matrix:
        include:
          - { arch: aarch64, runner: macos-15 }
          - { arch: x86_64, runner: macos-15-intel }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: deploy/release "${GITHUB_REF_NAME#v}" --arch ${{ matrix.arch }} --out target/files
      - run: grep '  fated-' target/files/SHA256SUMS >target/files/SHA256SUMS.${{ matrix.arch }}
      - uses: actions/upload-artifact@v4
        with:
          name: macos-${{ matrix.arch }}
          path: |
            target/files/fated-*
            target/files/SHA256SUMS.*
          if-no-files-found: error

  publish:
    needs: [checks, linux, macos]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: actions/download-artifact@v5
        with:
          path: target/files
          merge-multiple: true
      - name: Add the Homebrew formula and the checksums of all files
        run: |
          cat target/files/SHA256SUMS.* >>target/files/SHA256SUMS
          rm target/files/SHA256SUMS.*
          url=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/releases/download/$GITHUB_REF_NAME
          deploy/release "${GITHUB_REF_NAME#v}" --formula "$url" --out target/files
      - name: Create the release
        env:
          GH_TOKEN: ${{ github.token }}
          IS_PRERELEASE: ${{ contains(github.ref_name, '-') }}
        run: >
          gh release create "$GITHUB_REF_NAME" target/files/* --verify-tag --prerelease="$IS_PRERELEASE"
          --title "fated ${GITHUB_REF_NAME#v}" --notes-file target/files/NOTES.md
