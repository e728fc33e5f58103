#!/usr/bin/env bash
# shellcheck disable=SC2016,SC2154 # Quoted words are expanded later, and cases.sh sets the variables.
# The cases about resource limits. They run under internet.sh, and use the functions of network.sh and cases.sh.

# Checks that `run` with the arguments after $2 exits with the status $1, and names the limit $2 and no other.
hits() {
    local said status=0
    said=$(nexus-fuse run --write "$app" "${@:3}" 2>&1) || status=$?
    has "status $1," "status $status, $said"
    has "(the command hit the $2 limit)" "($(grep -o 'the command hit .*' <<<"$said"))"
}

# Checks that a job with the arguments after $1 fails, and that its record has the text $1.
job_fails() { fails "$1" nexus-fuse job submit --wait --write "$app" "${@:2}"; }

a_command_that_hits_a_limit_suffers_alone() {
    require_own_network
    local allocate=(dd if=/dev/zero of=/dev/null bs=100M count=1)
    local fork=(sh -c 'for i in $(seq 20); do sleep 1000 & done')
    mkfifo /mnt/host/finished
    start_inside --agent bystander --write "$app" --memory 64M --pids 20 --cpus 100 2>/tmp/bystander.said <<'END'
grep -om 1 'nexus-run-.*' /proc/self/cgroup >cgroup
echo started
read -r </mnt/host/finished
put survived yes
END
    cgroup=$(cat "$app/cgroup")
    [ -n "$(find /sys/fs/cgroup -name "$cgroup")" ]

    nexus-fuse run --write "$app" --memory 200M -- "${allocate[@]}"
    hits 137 memory --memory 32M -- "${allocate[@]}"
    hits 137 memory --memory 32M -- dd if=/dev/zero of=/tmp/file bs=1M count=100
    hits 137 memory --memory 32M -- dd if=/dev/zero of="$HOME/file" bs=1M count=100
    nexus-fuse run --write "$app" --pids 30 -- "${fork[@]}"
    hits 2 process --pids 10 -- "${fork[@]}"
    # At a fifth of a processor, 0.2 s of work takes a second. The first period's share is there from the start.
    hits 0 processor --cpus 0.2 -- python3 -c '
import time
start, work = time.monotonic(), time.process_time()
while time.process_time() - work < 0.2: pass
assert time.monotonic() - start > 0.7'

    # The lowest limit counts, whether the agent or the run has it.
    nexus-fuse agent add small --write "$app" --memory 32M
    nexus-fuse agent add child --for agent:small --write "$app" --memory 1G
    hits 137 memory --agent child --memory 1G -- "${allocate[@]}"
    echo 'pids = 10' >~/profile.toml
    hits 2 process --agent small --profile ~/profile.toml -- "${fork[@]}"

    job_fails 'hit the memory limit' --memory 32M -- "${allocate[@]}"
    has 'hit the memory limit' "$(nexus-fuse job show 1 --json)"
    nexus-fuse hook add greedy --on pre-create --path "$app/guarded" --memory 32M -- "${allocate[@]}"
    inside --write "$app" <<<'fails "Operation not permitted" put guarded text'
    has 'hook greedy: nexus-fuse: the command hit the memory limit' "$(nexus-fuse log --op denied)"

    # The commands of a detached sandbox share its limits.
    nexus-fuse run --write "$app" --pids 10 --detach box
    exits 2 nexus-fuse exec box -- "${fork[@]}"
    has 'the command hit the process limit' "$(nexus-fuse stop box 2>&1)"

    echo >/mnt/host/finished
    wait "$running"
    holds "$app/survived" yes
    lacks 'the command hit' "$(cat /tmp/bystander.said)"
    [ -z "$(find /sys/fs/cgroup -name "$cgroup")" ]

    start_worker
    job_fails 'hit the process limit' --pids 10 -- "${fork[@]}"
    job_fails 'hit the memory limit' --agent small -- "${allocate[@]}"
    stop_worker
}

# machine.sh hides systemd, and no cgroup is delegated to this user.
without_cgroups_limits_are_refused_but_a_timeout_holds() {
    require_own_network
    for limit in --memory=64M --pids=10 --cpus=1; do
        said=$(exits 125 nexus-fuse run --write "$app" $limit -- touch ran 2>&1)
        has "${limit%=*} cannot be enforced: " "$said"
        has "or run without ${limit%=*}" "$said"
    done
    job_fails '--memory cannot be enforced' --memory 64M -- touch ran
    [ ! -e "$app/ran" ]

    nexus-fuse run --write "$app" --timeout 1h -- true
    hits 124 time --timeout 1s -- sh -c 'trap "" TERM; setsid sleep 1000 & sleep 1000'
    nexus-fuse agent add brief --write "$app" --timeout 1s
    hits 124 time --agent brief --timeout 1h -- sleep 1000
    job_fails 'after 1 s' --agent brief -- sleep 1000
}
