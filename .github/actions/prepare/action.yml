name: prepare
description: Installs the toolchains that the suites use, and downloads the earlier releases.

runs:
  using: composite
  steps:
    - uses: actions/setup-go@v6
      with:
        go-version-file: tests/clients/etcd/go.mod
    - uses: actions/setup-node@v5
      with:
        node-version: 26
    # The suites `backup`, `release` and `switch` also use its micromamba.
    - uses: ./.github/actions/python
    - name: Download the server of each release
      shell: bash
      env:
        GH_TOKEN: ${{ github.token }}
      run: |
        git config --global --add safe.directory "$GITHUB_WORKSPACE"
        rustup component add clippy rustfmt
        tests/packages gh:gh xz:xz-utils
        releases=$RUNNER_TEMP/releases
        tags=$(gh release list --exclude-drafts | cut -f 3)
        [ -n "$tags" ] || releases=none
        for tag in $tags; do
          folder=$releases/$(git rev-parse --short "$tag^{commit}")
          mkdir -p "$folder"
          gh release download "$tag" --pattern 'fated-*-linux-x86_64.tar.gz' --output - |
            tar -xzO --wildcards '*/bin/fated' | xz -0 >"$folder/fated.xz"
        done
        echo "FATED_RELEASES=$releases" >>"$GITHUB_ENV"
