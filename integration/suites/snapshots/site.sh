#!/usr/bin/env bash
# Helpers with which one case runs in a volume and in a tracked directory. $SITE is `volume` or `tracked`. A case starts
# in a project that has the files a and sub/b, and keeps its other files in $OUTSIDE.
set -Eeuo pipefail
trap 'echo "${BASH_SOURCE[0]##*/}:$LINENO, called from ${BASH_LINENO[*]}, failed: $BASH_COMMAND" >&2' ERR

export HOME=$OUTSIDE/home
unset XDG_CONFIG_HOME XDG_STATE_HOME GIT_CONFIG_GLOBAL
# git is configured through the environment, because a run cannot see the home directory.
export GIT_{AUTHOR,COMMITTER}_NAME=test GIT_{AUTHOR,COMMITTER}_EMAIL=test@example.com
export GIT_CONFIG_NOSYSTEM=1 GIT_CONFIG_PARAMETERS="'init.defaultBranch=main' 'maintenance.auto=false'"
private_volume=$HOME/.local/state/nexus/.private/volume

nexus() { "${PROGRAM:?}" "$@"; }
is_tracked() { [ "${SITE:?}" = tracked ]; }
put() { mkdir -p "$(dirname "$1")" && echo "$2" >"$1"; }
has() { [[ $2 == *"$1"* ]] || { echo "expected '$1' in: $2" >&2; return 1; }; }
equals() { [ "$1" = "$2" ] || { echo "expected '$1', not: $2" >&2; return 1; }; }
holds() { equals "$2" "$(paste -sd ' ' "$1")"; }
# Runs the program, which must exit with $1, and sets $out and $err.
exits() {
    local status=0
    nexus "${@:2}" >"$OUTSIDE/out" 2>"$OUTSIDE/err" || status=$?
    out=$(cat "$OUTSIDE/out")
    err=$(cat "$OUTSIDE/err")
    [ "$status" = "$1" ] || { echo "status $status of ${*:2}: $out $err" >&2; return 1; }
}
# Runs the program, which must exit with 1 and print $1.
refuses() { exits 1 "${@:2}"; has "$1" "$out$err"; }

# Creates the branch $1 of the directory $2, by default the current one.
new_branch() {
    branch_name=$1
    branch_parent=$(realpath "${2:-.}")
    if is_tracked; then
        (cd "$branch_parent" && nexus run --project . --branch "$1" --frozen -- true)
    else
        nexus branch create "$branch_parent" "$1" --at "$OUTSIDE/$1" >/dev/null
    fi
}

# Runs a program or shell function at the top of the newest branch. A function gets its arguments and the standard
# streams, but none of the script's variables.
in_branch() {
    local command=(bash -euo pipefail -c "$(declare -f); \"\$@\"" bash "$@")
    if is_tracked; then
        (cd "$branch_parent" && nexus run --project . --branch "$branch_name" --env 'GIT_*' -- "${command[@]}")
    else
        (cd "$OUTSIDE/$branch_name" && "${command[@]}")
    fi
}

# Copies the files of the newest branch to the new directory $1.
copy_branch() { mkdir "$1" && in_branch tar -c . | tar -x -C "$1"; }

# Sets $way_back to the arguments that take back the next merge. In a volume, that needs a snapshot, which is named $1.
prepare_way_back() {
    # shellcheck disable=SC2034 # The cases read it.
    if is_tracked; then # Difference: The way back
        way_back=(undo)
    else
        nexus snapshot create . "$1" >/dev/null
        way_back=(snapshot restore "$1")
    fi
}

# Stops the daemon of the tracked directories, and checks its log.
stop_private_daemon() {
    nexus status --json "$private_volume" | python3 -c 'import os, re, select, signal, sys
daemon = os.pidfd_open(int(re.search(r"\"pid\": *(\d+)", sys.stdin.read())[1]))
signal.pidfd_send_signal(daemon, signal.SIGTERM)
select.select([daemon], [], [])'
    if grep -E ' ERROR |panicked' "$private_volume/daemon.log" >&2; then exit 1; fi
}

mkdir "$HOME"
if is_tracked; then
    trap stop_private_daemon EXIT
    # From its first run on, commands in the project mean it, and no volume of another test.
    nexus run --project . -- true
fi
