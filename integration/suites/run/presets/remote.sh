#!/usr/bin/env bash
# shellcheck disable=SC2034,SC2154 # cases.sh sets and uses the variables.
# Lets the cases about presets run with --server. They have a network namespace of their own.

# Mounts and serves a volume at $1. From then on, `run` is its client, and shows the files where the owner has them.
serve_runs() {
    mkdir -p "$1" /mnt/host/client
    nexus-fuse mount --foreground --serve 127.0.0.1:7421 --data "$data" "$1" >>/tmp/nexus.log 2>&1 &
    daemon=$!
    wait_until nexus-fuse branch ls --mount "$1"
    nexus-fuse user add client --level admin
    nexus-fuse grant client editor "$1"
    (umask 077 && nexus-fuse token create client >/tmp/token)
    cat >/mnt/host/client/nexus-fuse <<'END'
#!/usr/bin/env bash
client=(/mnt/bin/nexus-fuse --server 127.0.0.1:7421 --token-file /tmp/token)
case "${SERVED:+$1} ${*:2}" in
    'run '*'--branch try'*)
        /mnt/bin/nexus-fuse branch create "$PWD" try >/dev/null
        exec "${client[@]}" run --at "$PWD" -o delegate "${@:2}" ;;
    'run '*) exec "${client[@]}" run --at "$SERVED" --project "$PWD" "${@:2}" ;;
    'diff --held'*) exec /mnt/bin/nexus-fuse "$@" ;;
    'diff '* | 'undo '* | 'allow '* | 'checkpoint '*) exec "${client[@]}" "$@" ;;
    *) exec /mnt/bin/nexus-fuse "$@" ;;
esac
END
    chmod +x /mnt/host/client/nexus-fuse
    export SERVED=$1 PATH=/mnt/host/client:$PATH
}
