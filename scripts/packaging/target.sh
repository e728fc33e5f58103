#!/usr/bin/env bash
# shellcheck disable=SC2034
# Describes the architecture that is packaged to the scripts that source this file.
# env:   NEXUS_ARM64_ROOT   set for a cross build: the ARM64 packages that scripts/packaging/arm64-root has unpacked

# The directory that stands for / on the target.
target_root=${NEXUS_ARM64_ROOT-}
# The prefix of the names of the target's binutils.
tool_prefix=${target_root:+aarch64-linux-gnu-}
# Not the machine's own bundle, which also has the authorities that its administrator has added.
AUTHORITIES=$target_root/usr/share/ca-certificates/mozilla

# Sets $busybox and $fusermount, or calls `die` with the packages that the container image lacks.
find_image_parts() {
    local path=$target_root/usr/bin:$target_root/bin missing=()
    busybox=$(PATH=$path command -v busybox) || missing+=(busybox)
    fusermount=$(PATH=$path command -v fusermount3) || missing+=(fuse3)
    [ -d "$AUTHORITIES" ] || missing+=(ca-certificates)
    [ ${#missing[@]} = 0 ] || die "packages for the container image are missing: apt-get install ${missing[*]}"
}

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
