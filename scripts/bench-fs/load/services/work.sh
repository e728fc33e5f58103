#!/usr/bin/env bash
# What an agent does all day, in the project $1. Prints the microseconds and the name of each step.
set -euo pipefail
cd "$1"

measure() {
    local start=${EPOCHREALTIME/[.,]/}
    "${@:2}" >/dev/null
    echo "$((${EPOCHREALTIME/[.,]/} - start)) $1"
}

warm() {
    "${@:2}" >/dev/null
    "${@:2}" >/dev/null
    measure "$@"
}

has() { command -v "$1" >/dev/null; }

create() {
    mkdir created
    for ((i = 0; i < $1; i++)); do : >"created/$i"; done
}

warm 'git status, warm' git status --short
warm 'grep -r, warm' grep -rc needle tree --invert-match
if has rg; then warm 'rg, warm' rg --count --invert-match needle tree; fi
measure create create "$2"
mkdir unpacked
measure untar tar -xf tree.tar -C unpacked
measure 'cp -r' cp -r tree copy
if has npm; then measure 'npm ci' npm ci --offline --no-audit --no-fund --cache .npm --logs-max 0; fi
if /usr/bin/python3 -c 'import ensurepip' 2>/dev/null; then measure 'python -m venv' /usr/bin/python3 -m venv venv; fi
if has cargo; then measure 'cargo build' cargo build --offline --quiet --manifest-path crates/Cargo.toml --target-dir target; fi
rm -rf created unpacked copy node_modules venv target
