#!/usr/bin/env bash
# shellcheck disable=SC2034
# Describes the architecture that is packaged to the scripts that source this file.
# env:   NEXUS_ARM64_ROOT   set for a cross build: the ARM64 packages that scripts/packaging/arm64-root has unpacked

# The directory that stands for / on the target.
target_root=${NEXUS_ARM64_ROOT-}
# The prefix of the names of the target's binutils.
tool_prefix=${target_root:+aarch64-linux-gnu-}

# Runs a program of the target.
on_target() {
    if [ -n "$target_root" ]; then qemu-aarch64 -L "$target_root" "$@"; else "$@"; fi
}

target_ldd() {
    if [ -n "$target_root" ]; then on_target -E LD_TRACE_LOADED_OBJECTS=1 "$1"; else ldd "$1"; fi
}

debian_architecture() {
    if [ -n "$target_root" ]; then echo arm64; else dpkg --print-architecture; fi
}
