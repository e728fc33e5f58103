name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.workflow }}-${{ github.event.pull_request.number || github.sha }}
  cancel-in-progress: true

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
          # Some tests take the releases from the history.
          fetch-depth: 0
      - run: .github/in-debian --tests .ci/run
      - if: failure()
        uses: actions/upload-artifact@v6
        with:
          name: test-logs-${{ github.run_attempt }}
          path: target/test-logs
