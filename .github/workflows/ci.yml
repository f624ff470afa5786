name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "23 3 * * 1"

permissions:
  contents: read

env:
  # The weekly run tries the newest linters and test tools.
  CI_UNPINNED: ${{ github.event_name == 'schedule' && '1' || '' }}
  # Each stage has a job, and so a time limit, of its own.
  CI_THOROUGH: "1"

jobs:
  quick:
    runs-on: ubuntu-latest
    timeout-minutes: 15
    container: python:3.11-bookworm
    steps:
      - uses: actions/checkout@v4
      - run: .ci/run quick

  stage:
    name: ${{ matrix.stage }}
    needs: quick
    runs-on: ubuntu-latest
    timeout-minutes: 70
    strategy:
      fail-fast: false
      matrix:
        stage: [main, servers, pythons, django, fresh, long]
        exclude:
          - stage: ${{ github.event_name == 'schedule' && 'none' || 'long' }}
    container:
      image: python:3.11-bookworm # the tests use Debian's packages
      options: --init --privileged # the tests of the units boot a private systemd
    steps:
      - uses: actions/checkout@v4
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - name: Install the other Pythons
        if: matrix.stage == 'pythons' || matrix.stage == 'django'
        run: |
          for version in 3.12 3.13 3.14; do
            micromamba create -q -y --override-channels -c conda-forge -p "/opt/python$version" "python=$version"
            ln -s "/opt/python$version/bin/python$version" /usr/local/bin/
          done
      - run: .ci/run ${{ matrix.stage }}
