#!/usr/bin/env bash
# The functions that the scripts of all tasks can use.
set -eEo pipefail
trap 'echo "failed: $BASH_COMMAND"' ERR

# write FILE LINE...
write() {
    [[ $1 != */* || -d ${1%/*} ]] || mkdir -p "${1%/*}"
    printf '%s\n' "${@:2}" >"$1"
}

# program FILE LINE... writes an executable shell script.
program() {
    write "$1" '#!/bin/sh' "${@:2}"
    chmod +x "$1"
}

# commit FILE LINE... writes a file and commits it.
commit() {
    write "$@"
    git add -- "$1"
    git commit --quiet --message "Change $1"
}
