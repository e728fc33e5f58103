#!/usr/bin/env bash
# What an agent does all day, in the project $1. The step `create` makes $2 files. The other arguments name the steps.
# Prints the microseconds and the name of each, unless its program is missing.
set -euo pipefail
cd "$1"

measure() {
    # The writeback of one step must not slow the next.
    sync
    local start=${EPOCHREALTIME/[.,]/}
    "$@" >/dev/null
    echo "$((${EPOCHREALTIME/[.,]/} - start)) $step"
}

warm() {
    "$@" >/dev/null
    "$@" >/dev/null
    measure "$@"
}

has() { command -v "$1" >/dev/null; }

create() {
    mkdir created
    for ((i = 0; i < $1; i++)); do : >"created/$i"; done
}

for step in "${@:3}"; do
    case $step in
        'git status, warm') warm git status --short ;;
        'grep -r, warm') warm grep -rc needle tree --invert-match ;;
        'rg, warm') if has rg; then warm rg --count --invert-match needle tree; fi ;;
        create) measure create "$2" ;;
        untar)
            mkdir unpacked
            measure tar -xf tree.tar -C unpacked
            ;;
        'cp -r') measure cp -r tree copy ;;
        'npm ci') if has npm; then measure npm ci --offline --no-audit --no-fund --cache .npm --logs-max 0; fi ;;
        'rm -rf node_modules') measure rm -rf node_modules ;;
        'python -m venv')
            if /usr/bin/python3 -c 'import ensurepip' 2>/dev/null; then measure /usr/bin/python3 -m venv venv; fi
            ;;
        'cargo build')
            if has cargo; then measure cargo build --offline --quiet --manifest-path crates/Cargo.toml --target-dir target; fi
            ;;
        *)
            echo "there is no step '$step'" >&2
            exit 2
            ;;
    esac
done
rm -rf created unpacked copy node_modules venv target
