name: Weekly

on:
  schedule:
    - cron: "17 2 * * 6"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  full:
    runs-on: ubuntu-24.04
    timeout-minutes: 355
    strategy:
      fail-fast: false
      matrix:
        # Together they would exceed the time limit of a job. scripts/lint checks that each suite is here once.
        suites:
          - check
          - sim
          - fsx
          - pjdfstest model
          - crash storm programs limits
          - store clouds attach network mounts snapshots
          - run everyday agents
          - services automation
          - remote production
          - python kubernetes
          - zones
          - history lifecycle
          - upgrade
          - guest
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
          # Some tests take the releases from the history.
          fetch-depth: 0
      - run: .github/in-debian --tests .ci/run --full ${{ matrix.suites }}
      - if: failure()
        uses: actions/upload-artifact@v6
        with:
          name: test-logs-${{ strategy.job-index }}-${{ github.run_attempt }}
          path: target/test-logs

  advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - run: .github/in-debian scripts/advisories
