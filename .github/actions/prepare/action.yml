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
    - uses: actions/setup-python@v6
      with:
        python-version-file: .python-version
    - name: Download the server of each release
      shell: bash
      env:
        GH_TOKEN: ${{ github.token }}
      run: |
        git config --global --add safe.directory "$GITHUB_WORKSPACE"
        rustup component add clippy rustfmt
        tests/packages gh:gh xz:xz-utils
        releases=$RUNNER_TEMP/releases
        for tag in $(gh release list --exclude-drafts | cut -f 3); do
          folder=$releases/$(git rev-parse --short "$tag^{commit}")
          mkdir -p "$folder"
          gh release download "$tag" --pattern 'fated-*-linux-x86_64.tar.gz' --output - |
            tar -xzO --wildcards '*/bin/fated' | xz -0 >"$folder/fated.xz"
        done
        echo "FATED_RELEASES=$releases" >>"$GITHUB_ENV"
