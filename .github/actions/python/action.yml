name: python
description: Installs micromamba and Python in a Debian container, for which setup-python has no builds.

runs:
  using: composite
  steps:
    - uses: mamba-org/setup-micromamba@v2
    - name: Install Python from conda-forge
      shell: bash
      # Only Python is added to the path, because the prefix also has programs such as xz and openssl.
      run: |
        folder=$RUNNER_TEMP/python
        micromamba create --yes --quiet --override-channels --channel conda-forge \
          --prefix "$folder/prefix" "python=$(cat .python-version)" pip
        mkdir "$folder/bin"
        ln -s "$folder/prefix/bin/python3" "$folder/bin"
        echo "$folder/bin" >>"$GITHUB_PATH"
