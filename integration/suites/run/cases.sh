#!/usr/bin/env bash
# shellcheck disable=SC2012,SC2016,SC2088 # Names are plain, and quoted words are expanded later.
# The cases of mod.rs, on the machine that machine.sh has prepared. The argument names one.
set -Eeuo pipefail
trap 'grep -hE " (WARN|ERROR) " /tmp/*.log | tail -n 3 >&2 || true; echo "line $LINENO failed: $BASH_COMMAND" >&2' ERR

app=/mnt/nexus/app
data=/mnt/host/state/data
private=~/.local/state/nexus/.private/volume

holds() { [ "$(cat "$1")" = "$2" ]; }
lists() { has "(${*:2})" "($(ls -A "$1" 2>&1 | paste -sd " "))"; }
has() { [[ $2 == *"$1"* ]] || { echo "expected '$1' in: $2" >&2; return 1; }; }
lacks() { [[ $2 != *"$1"* ]] || { echo "unexpected '$1' in: $2" >&2; return 1; }; }
fails() {
    local text
    if text=$("${@:2}" 2>&1); then echo "succeeded: ${*:2}" >&2; return 1; fi
    has "$1" "$text"
}
exits() { local status=0; "${@:2}" || status=$?; [ "$status" = "$1" ] || { echo "status $status" >&2; return 1; }; }
put() { mkdir -p "$(dirname "$1")" && echo "$2" >"$1"; }

# Prints the script on standard input, with the functions above.
script() {
    echo "set -Eeuo pipefail; trap 'echo \"inside, failed: \$BASH_COMMAND\" >&2' ERR; app=$app data=$data"
    declare -f holds lists has lacks fails exits put wait_until
    cat
}

# Runs the script on standard input under `run` with these flags.
inside() { nexus-fuse run "$@" -- bash -c "$(script)"; }

# Like `inside`, but in the background, until the script has printed a line. Sets $running and the descriptor $output.
start_inside() {
    local text
    text=$(script)
    exec {output}< <(exec nexus-fuse run "$@" -- bash -c "$text")
    running=$!
    read -r -u "$output"
}

# Mounts the data directory $2 at $1, and sets $daemon. It stays in this process group, so that it ends with the test.
start_daemon() {
    nexus-fuse mount --foreground --data "$2" "$1" >>"/tmp/$(basename "$1").log" 2>&1 &
    daemon=$!
    wait_until nexus-fuse branch ls --mount "$1"
}

private_pid() { nexus-fuse status --json "$private" 2>/dev/null | grep -oP '"pid": *\K\d+'; }

# Ends the daemon of tracked directories, if it runs. After a failed case it exits by itself.
stop_private_daemon() {
    local pid
    pid=$(private_pid) || return 0
    kill "$pid"
    wait_until test ! -e "/proc/$pid/exe"
}

an_agent_is_let_loose_and_only_its_work_is_undone() {
    put $app/.git/config original
    put $app/.git/hooks/pre-commit original
    put ~/notes mine
    start_inside --agent fixer --write /mnt/nexus/app --hide '**/.env' --protect-git <<'END'
fails 'No such file or directory' cat .env
rm -rf data ~/notes
[ ! -e data ]
fails '' put .git/config changed
fails '' put .git/hooks/post-commit new
put .git/HEAD new
echo started
wait_until holds TODO edited
fails 'No such file or directory' cat later/.env
lists later
END
    put $app/later/.env secret
    put $app/TODO edited
    wait "$running"
    holds ~/notes mine
    holds $app/.git/config original
    [ ! -e $app/data ]

    has data "$(nexus-fuse log --agent fixer --summary)"
    nexus-fuse undo --agent fixer
    holds $app/data/rows 1,2,3
    holds $app/TODO edited
    holds $app/later/.env secret
    [ ! -e $app/.git/HEAD ]
}

work_on_a_branch_is_reviewed_and_merged() {
    inside --agent fixer --branch attempt --write $app <<'END'
put $app/TODO fixed
put $app/new file
rm -r $app/data
END
    holds $app/TODO nothing
    lists $app .env TODO data
    has +fixed "$(nexus-fuse diff attempt)"
    nexus-fuse merge attempt
    holds $app/TODO fixed
    lists $app .env TODO new
}

the_commits_of_three_agents_end_in_one_history() {
    cd $app
    git init -q -b main
    git config user.name owner
    git config user.email owner@example.com
    git add TODO data
    git commit -qm base
    for agent in one two three; do
        inside --agent $agent --branch $agent --write $app --env name=$agent <<'END'
put "$name.txt" "$name"
git add "$name.txt"
git commit -qm "$name"
[ "$name" != two ] || git gc -q
END
    done
    for agent in one two three; do
        has "nexus-fuse merge $agent --commits" "$(nexus-fuse merge $agent --dry-run 2>&1)"
        command=$(nexus-fuse merge $agent --commits | tail -n 1)
        [ ! -e $agent.txt ]
        has "git merge refs/nexus/$agent" "$command"
        GIT_MERGE_AUTOEDIT=no $command
        holds $agent.txt $agent
    done
    [ "$(git log --no-merges --format=%s | sort | xargs)" = 'base one three two' ]
    git fsck --strict
    git diff --exit-code HEAD
}

the_view_replaces_the_volume() {
    put /mnt/nexus/docs/guide text
    put /mnt/nexus/private/diary text
    inside --write $app --read /mnt/nexus/docs <<'END'
lists /mnt/nexus app docs
fails 'No such file' cat /mnt/nexus/private/diary
holds /mnt/nexus/docs/guide text
fails '' put /mnt/nexus/docs/guide changed
put $app/new file
END
    holds $app/new file
    holds /mnt/nexus/docs/guide text
    put /mnt/nexus/.top text
    inside <<<'lists /mnt/nexus; fails "No such file" cat $app/TODO; fails "No such file" cat /mnt/nexus/.top'
}

the_volume_may_be_beneath_a_private_directory() {
    for point in /tmp/volume '/run/user/a volume' ~/volume; do
        mkdir -p "$point"
        nexus-fuse mount --data $data "$point"
        inside --write "$point/app" --env "point=$point" <<<'[ "$PWD" = "$point/app" ]; put TODO "$point"; lists /mnt/nexus'
        holds $app/TODO "$point"
        nexus-fuse umount "$point"
    done
}

the_machine_is_read_only() {
    put /mnt/host/file text
    inside <<'END'
for dir in /mnt/host /mnt/alias; do
    holds $dir/file text
    fails Read-only touch $dir/new
    fails Read-only chmod 600 $dir/file
    fails Read-only rm $dir/file
done
writable=$(awk '$6 !~ /^ro,/ { print $5 }' /proc/self/mountinfo | grep -vx /root | sort | xargs)
[ "$writable" = "/dev/pts /dev/shm /mnt/home /mnt/nexus /run /tmp" ]
[ -z "$(awk '$6 !~ /nosuid/' /proc/self/mountinfo)" ]
END
}

tmp_run_and_dev_are_private() {
    touch /tmp/outer /run/outer
    inside <<'END'
for dir in /tmp /run /dev/shm; do
    if [ $dir = /run ]; then lists $dir nexus-sandbox; else lists $dir; fi
    touch $dir/inner-of-run
done
lists /dev fd full null ptmx pts random shm stderr stdin stdout tty urandom zero
lists /dev/pts ptmx
echo discarded >/dev/null
python3 -c 'import os; assert os.ttyname(os.openpty()[1]) == "/dev/pts/0"'
END
    [[ ! -e /tmp/inner-of-run && ! -e /run/inner-of-run && ! -e /dev/shm/inner-of-run ]]
}

the_home_directory_is_hidden_except_for_toolchains() {
    for file in notes .ssh/key .cargo/{bin/tool,credentials.toml} .rustup/tool .pyenv/tool .nvm/{tool,.npmrc}; do
        put ~/"$file" text
    done
    put ~/.cargo/config.toml 'registry.token = "text"'
    inside <<'END'
lists ~ .cargo .nvm .pyenv .rustup
lists ~/.cargo bin
for tool in ~/.cargo/bin/tool ~/{.rustup,.pyenv,.nvm}/tool; do
    holds $tool text
    fails Read-only touch $tool
done
holds ~/.nvm/.npmrc ''
put ~/notes changed
END
    holds ~/notes text
    inside --write ~/.cargo <<<'holds ~/.cargo/credentials.toml ""; put ~/.cargo/bin/new text'
    holds ~/.cargo/bin/new text
}

paths_outside_the_volume_are_shown_on_request() {
    put ~/dotfiles/agent/settings old
    put ~/dotfiles/agent/key secret
    put ~/dotfiles/agent/hooks/start old
    put ~/dotfiles/other text
    ln -s dotfiles/agent ~/.agent
    put ~/.gitconfig text
    inside --write ~/.agent --read='~/.gitconfig' --hide ~/.agent/key --read-only ~/.agent/hooks <<'END'
lists ~/dotfiles agent
put ~/.agent/settings new
holds ~/.agent/key ''
fails Read-only touch ~/.agent/hooks/start
holds ~/.gitconfig text
fails Read-only touch ~/.gitconfig
END
    holds ~/.agent/settings new
}

the_data_directory_and_other_mounts_are_out_of_reach() {
    put ~/.config/nexus/config.toml '# settings'
    nexus-fuse mount --data $data /mnt/second
    holds /mnt/second/app/.env secret
    inside --read $app --write /mnt/host --read ~ <<'END'
for dir in $data /mnt/alias/state/data /mnt/second ~/.config/nexus; do lists $dir; done
fails Read-only touch $data/new
fails busy mv /mnt/host/state /mnt/host/moved
fails '' nexus-fuse snapshot create $app
END
    fails 'out of its reach' nexus-fuse run --read $data/meta -- true
    fails 'out of its reach' nexus-fuse run --read /mnt/alias/state/data -- true
    nexus-fuse umount /mnt/second
}

other_processes_are_out_of_reach() {
    inside --env "daemon=$daemon" --env "ipc=$(readlink /proc/self/ns/ipc)" <<'END'
processes=(/proc/[0-9]*)
[ "${processes[*]}" = /proc/$$ ]
fails 'No such process' kill -0 "$daemon"
fails '' cat /proc/1/environ
[ "$(readlink /proc/self/ns/ipc)" != "$ipc" ]
[ ! -w /proc/sys/kernel/core_pattern ]
[ ! -e /proc/timer_list ] || holds /proc/timer_list ''
END
}

the_command_has_no_privileges() {
    inside --env "ids=$(id -u):$(id -g)" <<'END'
[ "$(id -u):$(id -g)" = "$ids" ]
[ "$(grep -cE '^Cap(Inh|Prm|Eff|Bnd|Amb):\s0+$' /proc/self/status)" = 5 ]
grep -qE '^NoNewPrivs:\s1' /proc/self/status
has noroot_locked "$(setpriv --dump)"
fails '' umount /mnt/nexus
fails 'not permitted' unshare --user true
python3 - <<'PYTHON'
import ctypes, errno, platform
keyctl = 250 if platform.machine() == "x86_64" else 219
assert ctypes.CDLL(None, use_errno=True).syscall(keyctl, 0, -2, 0) == -1 and ctypes.get_errno() == errno.EPERM
PYTHON
END
}

the_environment_is_scrubbed() {
    local variables
    variables=$(API_KEY=secret PASSED=one TERM=dumb nexus-fuse run --env PASSED --env SET=a=b --env UNSET -- env)
    for line in PASSED=one SET=a=b TERM=dumb HOME=/mnt/home "PATH=$PATH"; do has "$line" "$variables"; done
    for name in API_KEY UNSET CASES; do lacks $name "$variables"; done
}

no_descriptor_is_inherited() {
    # The fourth is that of the listing itself.
    [ "$(nexus-fuse run -- ls /proc/self/fd 5<$app/.env 99<$data | xargs)" = '0 1 2 3' ]
    fails 'is a directory' nexus-fuse run -- true <$data
}

missing_kernel_features_are_reported() {
    # Runs a command in which the system call $1 does not exist.
    lacking() {
        python3 -c '
import ctypes, os, struct, sys
steps = [(0x20, 0, 0, 0), (0x15, 0, 1, int(sys.argv[1])), (6, 0, 0, 0x50026), (6, 0, 0, 0x7FFF0000)]
code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *step) for step in steps))
prctl = ctypes.CDLL(None).prctl
assert prctl(38, 1, 0, 0, 0) == 0 and prctl(22, 2, struct.pack("HP", len(steps), ctypes.addressof(code)), 0, 0) == 0
os.execvp(sys.argv[2], sys.argv[2:])' "$@"
    }
    local landlock=444 pivot_root=41
    [ "$(uname -m)" != x86_64 ] || pivot_root=155
    fails 'give --without-landlock' lacking $landlock nexus-fuse run -- true
    has 'running without Landlock' "$(lacking $landlock nexus-fuse run --without-landlock --write "$app" -- touch "$app/made" 2>&1)"
    [ -e "$app/made" ]
    NEXUS_WITHOUT_LANDLOCK=1 fails 'Read-only file system' lacking $landlock nexus-fuse run -- touch /mnt/host/made
    has 'a test command has run in a sandbox' "$(nexus-fuse doctor)"
    has 'cannot start commands' "$(lacking $pivot_root nexus-fuse doctor)"
}

landlock_covers_what_mounts_do_not() {
    mkfifo /mnt/host/fifo
    inside <<<'fails "Permission denied" bash -c "exec 3<>/mnt/host/fifo"'
    put ~/input text
    fails 'Permission denied' nexus-fuse run -- bash -c 'echo changed >/dev/stdin' <~/input
    nexus-fuse run -- bash -c 'cat /dev/stdin >/dev/stdout' <~/input >~/output
    holds ~/output text

    python3 - <<'END'
import ctypes, os, socket, subprocess
version = ctypes.CDLL(None).syscall(444, 0, 0, 1)
for address, since in (f"\0nexus-run-test-{os.getpid()}", 6), ("/mnt/host/socket", 9):
    with socket.socket(socket.AF_UNIX) as server:
        server.bind(address)
        server.listen()
        client = f"import socket; print(socket.socket(socket.AF_UNIX).connect_ex({address!r}))"
        error = int(subprocess.check_output(["nexus-fuse", "run", "--", "python3", "-c", client]))
        assert (error != 0) == (version >= since), (address, error)
END
}

the_exit_status_passes_through() {
    exits 0 nexus-fuse run -- true
    exits 42 nexus-fuse run -- sh -c 'exit 42'
    exits 137 nexus-fuse run -- sh -c 'kill -KILL $$'
    exits 126 nexus-fuse run -- /mnt/host
    exits 127 nexus-fuse run -- no-such-program
    exits 125 nexus-fuse run --read /mnt/missing -- true
    [ "$(echo text | nexus-fuse run -- cat 2>&1)" = text ]
    # An orphan is reaped, and one that is still running ends with the command.
    inside <<'END'
orphan=$(true & echo $!)
wait_until test ! -e "/proc/$orphan"
sleep 1000 &
END
}

signals_pass_through() {
    start_inside <<'END'
for signal in HUP USR1 WINCH; do trap "echo $signal" $signal; done
echo started
while true; do sleep 1000 & wait || true; done
END
    for signal in HUP USR1 WINCH; do
        kill -$signal "$running"
        read -r -u "$output" line
        [ "$line" = $signal ]
    done
    kill -TERM "$running"
    exits 143 wait "$running"
}

the_terminal_passes_through_but_takes_no_typing() { python3 -c "$TERMINAL"; }

nothing_is_left_after_a_kill() {
    local before
    before=$(cat /proc/self/mountinfo)
    start_inside --write $app <<<'exec 3>open; setsid sleep 1000 & echo started; wait'
    holds /proc/self/mountinfo "$before"
    kill -KILL "$running"
    # The pipe ends when the last process of the sandbox has.
    cat <&"$output"
    holds /proc/self/mountinfo "$before"
    inside --write $app <<<'rm open'
}

a_run_keeps_no_other_volume_mounted() {
    local first=$daemon
    start_daemon /mnt/second /mnt/host/other
    start_inside --read $app <<<'lists /mnt/second; lists /mnt/host/other; echo started; exec sleep 1000'
    nexus-fuse umount /mnt/second
    wait "$daemon"
    daemon=$first
    kill "$running"
    exits 143 wait "$running"
}

the_working_directory_is_kept_if_it_is_shown() {
    starts_in() { [ "$(cd "$2" && nexus-fuse run "${@:3}" -- pwd)" = "$1" ]; }
    mkdir /mnt/nexus/docs
    starts_in $app/data $app/data --write ..
    starts_in /mnt/host /mnt/host --write $app
    starts_in $app ~ --read /mnt/nexus/docs --write $app
    starts_in $app /mnt/nexus/docs --read $app
    starts_in /mnt/nexus /tmp
    nexus-fuse agent add registered --write $app
    starts_in $app /tmp --agent registered
}

a_profile_holds_the_rules() {
    mkdir ~/.agent
    cat >~/profile.toml <<'END'
agent = "profiled"
write = ["/mnt/nexus/app", "~/.agent"]
hide = ["**/.env"]
read_only = ["**/TODO"]
env = ["MODE=profile", "LEVEL=1"]
END
    inside --profile ~/profile.toml --hide '**/rows' --env LEVEL=2 <<'END'
lists $app TODO data
lists $app/data
fails '' put TODO changed
put ~/.agent/state "$MODE $LEVEL"
END
    holds ~/.agent/state 'profile 2'
    has profiled "$(nexus-fuse agent ls)"
    echo 'wirte = []' >>~/profile.toml
    fails 'profile.toml, line 6, column 1: unknown field `wirte`' nexus-fuse run --profile ~/profile.toml -- true
}

bad_arguments_are_refused() {
    refuses() { fails "$1" nexus-fuse run "${@:2}" -- echo started; }
    refuses 'No such file' --write $app/missing
    refuses '{a' --write $app --hide '{a'
    refuses stranger --write $app --for stranger
    refuses 'outside the volume' --hide '/mnt/host/*.key'
    refuses 'invalid variable' --env =value
    # A link that an earlier command could have planted.
    ln -s /mnt/host $app/out
    refuses 'leads out of the volume' --write $app/out
}

a_machine_that_cannot_confine_is_refused() {
    # A namespace in which no further one can be made.
    local limited='echo 0 >/proc/sys/user/max_mnt_namespaces; exec nexus-fuse run --write /mnt/nexus/app -- touch ran'
    fails 'cannot confine the command: failed to create namespaces' unshare --user --map-current-user --keep-caps sh -c "$limited"
    if [ "$UID" = 0 ]; then
        fails 'Root needs CAP_SYS_ADMIN' setpriv --bounding-set -sys_admin nexus-fuse run --write $app -- touch ran
    fi
    [ ! -e $app/ran ]
}

name_resolution_survives_a_private_run_directory() {
    inside <<<'holds /etc/resolv.conf "nameserver 127.0.0.53"; lists /run/resolve stub.conf'
}

git_and_python_work() {
    inside --write $app --hide '**/.env' <<'END'
git init -q
git add .
git -c user.name=agent -c user.email=agent@example.com commit -qm first
git gc -q
git fsck
put module.py 'def square(n): return n * n'
python3 - <<'PYTHON'
import module, multiprocessing, sqlite3
with multiprocessing.Pool(2) as pool, sqlite3.connect("squares.db") as database:
    database.execute("create table squares (n)")
    database.executemany("insert into squares values (?)", [[n] for n in pool.map(module.square, range(4))])
PYTHON
END
    [ "$(git -C $app ls-tree -r --name-only HEAD | xargs)" = 'TODO data/rows' ]
    python3 -c "import sqlite3; assert list(sqlite3.connect('$app/squares.db').execute('select sum(n) from squares')) == [(14,)]"
}

cargo_works() {
    inside --write $app <<'END'
cargo new -q --vcs none hello
cd hello
cargo build -q --offline
has 'Fresh hello' "$(cargo build -v --offline 2>&1)"
END
    has 'Hello, world!' "$($app/hello/target/debug/hello)"
}

# A detached sandbox has a session of its own, so it would outlive a case that fails.
stop_sandboxes() {
    local socket
    for socket in "${private%/*}"/sandboxes/*.sock; do
        [ ! -S "$socket" ] || timeout 20 nexus-fuse stop "$(basename "$socket" .sock)" &>/dev/null || true
    done
}
trap stop_sandboxes EXIT

if [[ $1 == tracked_* ]]; then
    # A case for both kinds of directory has no prefix.
    if declare -F "$1" >/dev/null; then "$1"; else "${1#tracked_}"; fi
elif [[ $1 == remote_* ]]; then
    if declare -F "${1#remote_}" >/dev/null; then
        serve_runs /mnt/nexus
        "${1#remote_}"
    else
        serve_runs ~/src
        "tracked_${1#remote_}"
    fi
    cd /
    nexus-fuse umount "$SERVED"
    wait "$daemon"
else
    start_daemon /mnt/nexus $data
    put $app/.env secret
    put $app/TODO nothing
    put $app/data/rows 1,2,3
    "$1"
    cd /
    nexus-fuse umount /mnt/nexus
    wait "$daemon"
fi
stop_private_daemon
if grep -sE ' ERROR |panicked' /tmp/*.log "$private/daemon.log" | grep -v failpoint; then exit 1; fi
