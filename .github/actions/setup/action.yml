name: Set up the tools
description: Installs Python, Node and the Rust version of deploy/Dockerfile, and puts programs from conda-forge on the PATH
inputs:
  tools:
    description: Packages of conda-forge, separated by spaces
    default: ""
runs:
  using: composite
  steps:
    - uses: actions/setup-python@v6
      with:
        python-version: "3.15"
    - uses: actions/setup-node@v5
      with:
        node-version: "26"
    - shell: bash
      run: |
        version=$(sed -n 's/^ARG BUILDER=rust:\(.*\)-.*/\1/p' deploy/Dockerfile)
        rustup toolchain install "$version" --profile minimal --component clippy,rustfmt
        rustup default "$version"
    - if: inputs.tools != ''
      shell: bash
      env:
        TOOLS: ${{ inputs.tools }}
      run: |
        read -ra tools <<<"$TOOLS"
        "$CONDA/bin/conda" create --yes --quiet --prefix "$RUNNER_TEMP/tools" --override-channels --channel conda-forge "${tools[@]}"
        echo "$RUNNER_TEMP/tools/bin" >>"$GITHUB_PATH"
