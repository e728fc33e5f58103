#!/usr/bin/env bash
# The polling function of all shell tests. A script that cannot read the checkout gets this text in $POLLING.

# Repeats a command quietly until it succeeds, and fails after $WAIT_SECONDS. $POLL_SECONDS is the pause between tries.
# It uses no file and no other function, so that `declare -f` can take it into a sandbox.
wait_until() {
    local deadline=$((SECONDS + ${WAIT_SECONDS:-60}))
    while [ "$SECONDS" -lt "$deadline" ]; do
        if "$@" >/dev/null 2>&1; then return 0; fi
        sleep "${POLL_SECONDS:-0.02}"
    done
    # The last try shows its output.
    "$@" >&2 || { echo "timed out after ${WAIT_SECONDS:-60} s waiting for: $*" >&2; return 1; }
}
