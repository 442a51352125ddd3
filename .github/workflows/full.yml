# Runs all suites every night, or the named ones on request.
name: full

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
    inputs:
      suites:
        description: Names from `.ci/full --list`, separated by spaces. Empty for all.
        required: false

permissions:
  contents: read

jobs:
  full:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    container:
      image: rust:1.100-bookworm
      # Some tests create namespaces and mounts.
      options: --privileged
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/prepare
      - uses: actions/setup-java@v5
        with:
          distribution: temurin
          java-version: 25
      - uses: stCarolas/setup-maven@v5
        with:
          maven-version: 3.10.3
      - run: xargs .ci/full <<<"$SUITES"
        shell: bash
        env:
          SUITES: ${{ inputs.suites }}
