#!/usr/bin/env bash
# Lets a script run as root, and build as the user who started it. Sourced.
#
# A script becomes root at once, so that sudo does not ask for a password after a long build. Rust is usually in the
# user's home, so `as_user` goes back to that user for whatever compiles or downloads.

CHECKOUT=$(realpath "$(dirname "${BASH_SOURCE[0]}")/../..")
# The user who builds, and the words that make a command run as that user. Both are empty if it is the current one.
BUILD_USER=
AS_USER=()
# The variables that the scripts, cargo, the package clients and nexus-fuse read.
SETTINGS_PATTERN='^(CARGO|RUST|NEXUS_|AWS_|AZURE_|GOOGLE_|SSL_|PIP_|NODE_|HF_)|^(PREFIX|DESTDIR|SEED|UPDATE_REFERENCE|MINUTES|SECONDS_EACH|CC|CFLAGS)$|_(proxy|PROXY)$'

die() {
    echo "$*" >&2
    exit 2
}

is_root() { [ "$(id -u)" = 0 ]; }

home_of() { getent passwd "$1" | cut -d : -f 6; }

# Unless this is root, replaces the shell with the given command under sudo. The settings travel in a private file, because
# sudo logs its arguments and some settings are credentials.
become_root() {
    local settings name
    ! is_root || return 0
    command -v sudo >/dev/null || die "${1##*/} needs root, and sudo is missing: install sudo, or run it as root"
    sudo true || die "${1##*/} needs root, which sudo has refused"
    settings=$(mktemp)
    export NEXUS_USER_PATH=$PATH
    for name in $(compgen -e | grep -E "$SETTINGS_PATTERN"); do
        printf 'export %s=%q\n' "$name" "${!name}"
    done >"$settings"
    # shellcheck disable=SC2016 # The inner shell expands these.
    exec sudo bash -c '. "$0"; rm "$0"; exec "$@"' "$settings" "$@"
}

# Finds the user behind sudo, and their Rust. A checkout that they cannot write to is root's to build.
find_build_user() {
    local home
    if ! is_root || [ "${SUDO_USER:-root}" = root ]; then
        # rustup changes the path only for later logins.
        command -v cargo >/dev/null || PATH=$PATH:${CARGO_HOME:-$HOME/.cargo}/bin
        return 0
    fi
    HOME=$(home_of root)
    BUILD_USER=$SUDO_USER
    home=$(home_of "$BUILD_USER")
    USER_PATH=${NEXUS_USER_PATH:-${CARGO_HOME:-$home/.cargo}/bin:$PATH}:${CARGO_HOME:-$home/.cargo}/bin
    AS_USER=(setpriv --reuid "$BUILD_USER" --regid "$(id -g "$BUILD_USER")" --init-groups
        env HOME="$home" USER="$BUILD_USER" LOGNAME="$BUILD_USER" PATH="$USER_PATH")
    command -v setpriv >/dev/null || die "setpriv is missing: install util-linux"
    as_user test -w "$CHECKOUT" || BUILD_USER='' AS_USER=()
}

as_user() { "${AS_USER[@]}" "$@"; }

# Lets root use the build user's Rust, which some tests call. `return_files` must follow.
borrow_rust() {
    local home
    [ -n "$BUILD_USER" ] || return 0
    home=$(home_of "$BUILD_USER")
    export PATH=$USER_PATH:$PATH CARGO_HOME=${CARGO_HOME:-$home/.cargo} RUSTUP_HOME=${RUSTUP_HOME:-$home/.rustup}
}

# Gives the build user the logs and caches that root has written to their directories.
return_files() {
    local dir
    [ -n "$BUILD_USER" ] || return 0
    for dir in "$CHECKOUT" "${CARGO_TARGET_DIR-}" "${CARGO_HOME-}"; do
        [ "$(stat -L -c %U "$dir" 2>/dev/null)" = "$BUILD_USER" ] || continue
        find -H "$dir" -xdev -user root -exec chown --no-dereference "$BUILD_USER:" {} +
    done
}
