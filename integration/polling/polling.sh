#!/usr/bin/env bash
# The polling function of all shell tests. A script that cannot read the checkout gets this text in $POLLING.

# Repeats a command quietly until it succeeds, and fails after $WAIT_SECONDS. $POLL_SECONDS is the pause between tries.
# By default it grows, so that short waits keep their precision, and long ones leave the processor to what they wait for.
# It uses no file and no other function, so that `declare -f` can take it into a sandbox.
wait_until() {
    local deadline=$((SECONDS + ${WAIT_SECONDS:-60})) tries=0 pause
    while [ "$SECONDS" -lt "$deadline" ]; do
        if "$@" >/dev/null 2>&1; then return 0; fi
        tries=$((tries + 1))
        printf -v pause '0.%02d' $((tries < 54 ? 2 + tries / 3 : 20))
        sleep "${POLL_SECONDS:-$pause}"
    done
    # The last try shows its output.
    "$@" >&2 || { echo "timed out after ${WAIT_SECONDS:-60} s waiting for: $*" >&2; return 1; }
}
