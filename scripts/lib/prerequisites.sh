#!/usr/bin/env bash
# Checks what a script needs of the machine, and installs Debian's packages. Sourced after user.sh.

# Installs the packages of programs that are missing: pairs COMMAND:PACKAGE, or PATTERN:PACKAGE where PATTERN is a path with
# wildcards. Without apt, it names them all and exits.
need() {
    local pair packages=() report=''
    for pair in "$@"; do
        ! is_installed "${pair%%:*}" || continue
        packages+=("${pair#*:}")
        report+=$'\n'"  ${pair%%:*} (Debian's package is ${pair#*:})"
    done
    [ ${#packages[@]} -gt 0 ] || return 0
    command -v apt-get >/dev/null || die "install these with your package manager, then run this again:$report"
    is_root || die "run \`sudo apt-get install ${packages[*]}\`, then this again"
    echo "installing ${packages[*]}"
    install_packages "${packages[@]}" || die "cannot install:$report"
}

is_installed() {
    case $1 in
        # Other distributions have no directory for the architecture.
        '/usr/lib/*/'*) compgen -G "$1" || compgen -G "/usr/lib*/${1#'/usr/lib/*/'}" ;;
        /*) compgen -G "$1" ;;
        *) PATH=$PATH:/usr/sbin:/sbin command -v "$1" ;;
    esac >/dev/null
}

# The links that start services at boot, for systemd and for SysV init.
enabled_services() {
    compgen -G '/etc/systemd/system/*.wants/*' || true
    compgen -G '/etc/rc[2-5].d/S*' || true
}

# Disables the services that are not in $1, an earlier output of `enabled_services`.
disable_new_services() {
    local link
    while read -r link; do
        case $link in
            /etc/rc*) mv "$link" "${link/.d\/S/.d/K}" ;;
            *) rm "$link" ;;
        esac
    done < <(enabled_services | grep -vxF -- "$1")
}

# Debian starts and enables the servers that it installs, some on every address. The tests start their own.
install_without_services() (
    # This fails while another apt is installing, whose services must be left alone.
    apt-get check -q || exit
    policy=/usr/sbin/policy-rc.d
    temporary=()
    services=$(enabled_services)
    trap 'disable_new_services "$services"; rm -f "${temporary[@]}"' EXIT
    if [ ! -e $policy ]; then
        temporary+=("$policy")
        printf '#!/bin/sh\nexit 101\n' >$policy
        chmod 755 $policy
    fi
    DEBIAN_FRONTEND=noninteractive apt-get install -y -q --no-install-recommends "$@"
)

# Runs the command $2... with its output in the file $1, and repeats it for up to ten minutes while another apt holds a lock,
# as one does on a machine that has just booted. apt's own DPkg::Lock::Timeout does not cover its lists and downloads.
when_apt_is_free() {
    local log=$1 deadline=$((SECONDS + 600)) has_said=''
    until LC_ALL=C "${@:2}" </dev/null >"$log" 2>&1; do
        grep -q '^E: Could not get lock' "$log" && [ $SECONDS -lt $deadline ] || return 1
        [ -n "$has_said" ] || echo "waiting for another apt to finish"
        has_said=yes
        sleep 2
    done
}

install_packages() (
    log=$(mktemp)
    trap 'rm -f "$log"' EXIT
    when_apt_is_free "$log" install_without_services "$@" && exit
    # The package lists may be old or missing. An update that fails for one source still refreshes the others.
    when_apt_is_free "$log" apt-get update -q || true
    when_apt_is_free "$log" install_without_services "$@" && exit
    tail -20 "$log" >&2
    exit 1
)

# The compiler must be there; all else can be installed.
need_rust() {
    local user=${BUILD_USER:-$(id -un)} found wanted
    as_user sh -c 'command -v cargo' >/dev/null || die "cargo is not in the path of $user: install Rust (https://rustup.rs)"
    found=$(as_user env -C "$CHECKOUT" cargo --version) || die "the Rust of $user does not work: try \`rustup default stable\`"
    read -r _ found _ <<<"$found"
    wanted=$(sed -n 's/^rust-version = "\(.*\)"$/\1/p' "$CHECKOUT/Cargo.toml")
    printf '%s\n' "$wanted" "$found" | sort --version-sort --check=quiet ||
        die "Nexus needs Rust $wanted or later, but $user has $found: run \`rustup update\`, or see https://rustup.rs"
}

need_fuse() {
    [ -c /dev/fuse ] || modprobe fuse 2>/dev/null || true
    { [ -c /dev/fuse ] && true <>/dev/fuse; } 2>/dev/null ||
        die "cannot open /dev/fuse: the kernel has no FUSE, or the container lacks --device /dev/fuse"
    ! is_root || unshare --mount --propagation unchanged true 2>/dev/null ||
        die "root may not mount here: the container lacks --cap-add SYS_ADMIN"
}

# Prints a path, or its nearest ancestor that exists.
nearest_existing() {
    local path=$1
    until [ -e "$path" ]; do path=$(dirname -- "$path"); done
    echo "$path"
}

# Checks that a first build has room: the name of its directory in target/, and its size in GiB.
need_build_space() {
    local dir=${CARGO_TARGET_DIR:-$CHECKOUT/target}/$1 free_gib
    as_user test -w "$(nearest_existing "$dir")" ||
        die "${BUILD_USER:-$(id -un)} cannot write to $dir: if root has built there, give it back with \`sudo chown -R\`"
    [ ! -d "$dir" ] || return 0
    free_gib=$(($(df --output=avail --block-size=M "$(nearest_existing "$dir")" | tr -cd 0-9) / 1024))
    [ "$free_gib" -ge "$2" ] || die "the build needs $2 GiB in $dir, which has $free_gib: free some space"
}
