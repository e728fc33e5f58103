#!/usr/bin/env bash
# shellcheck disable=SC2016,SC2154 # Quoted words are expanded later, and cases.sh sets the variables.
# The cases of mod.rs about directories of the host. No volume is mounted, unless a case does it.

project=/mnt/home/src/app

# Makes a git repository with a secret and an ignored file, and enters it.
new_project() {
    put $project/.env secret
    put $project/.gitignore $'.env\nbuild'
    put $project/build/out ignored
    put $project/src/auth.rs $'one\ntwo\nthree\nfour\nfive'
    put $project/README hello
    cd $project || return
    git config --global user.name 'The "Real" Owner'
    git config --global user.email owner@example.com
    git init -q -b main
    git add -A
    git commit -qm base
}

# Prints the names, types, modes and contents below the current directory.
fingerprint() { { find . -printf '%p %y %m %l\n'; find . -type f -exec cksum {} +; } | sort; }

tracked_changes_are_live_shown_and_undone() {
    new_project
    local before inode
    before=$(fingerprint)
    inode=$(stat -c %i README)
    inside --preset shell --env inode="$inode" 2>/tmp/said <<'END'
fails 'No such file or directory' cat .env
[ "$(stat -c %i README)" = "$inode" ]
[ "$PWD" = /mnt/home/src/app ]
sed -i s/two/2/ src/auth.rs
put notes new
END
    has 'run 1: 2 files changed (+2 -1), 1 denied (.env). See `nexus-fuse diff --run 1`, or `nexus-fuse undo --run 1 --atomic`' "$(cat /tmp/said)"
    has '--read .env would show it' "$(cat /tmp/said)"
    has $'-two\n+2' "$(nexus-fuse diff)"
    has notes "$(cd src && nexus-fuse diff --agent shell --name-status)"
    has denied "$(nexus-fuse log --run 1 --path .env)"
    has $'Modified (1):\n  '$project/src/auth.rs "$(nexus-fuse log --run 1 --summary)"
    nexus-fuse undo src/auth.rs
    holds notes new
    nexus-fuse undo
    [ "$(fingerprint)" = "$before" ]

    inside --project . <<<'rm -rf -- * .[a-z]*'
    lists .
    has 'saved versions of tracked directories' "$(nexus-fuse status)"
    nexus-fuse undo
    [ "$(fingerprint)" = "$before" ]
    has undone "$(nexus-fuse runs)"
    nexus-fuse undo --run 5
    lists .
    has finished "$(nexus-fuse runs | grep '^4 ')"
    mv $project ~/moved
    mkdir $project
    fails 'is no longer at' nexus-fuse undo --run 4
    rmdir $project
    mv ~/moved $project
    nexus-fuse undo
    [ "$(fingerprint)" = "$before" ]
    [ "$(nexus-fuse run --preset shell --lift '**/.env' -- cat .env 2>/dev/null)" = secret ]

    # Both sides see the other's changes while the run goes on, and the owner's survive the undo.
    start_inside --project . <<'END'
cat README src/auth.rs >/dev/null
ls >/dev/null
[ ! -e added ]
sed -i s/one/1/ src/auth.rs
echo started
wait_until holds README 'hello, and more'
wait_until holds added new
has added "$(ls)"
wait_until test ! -e build
END
    has 1 "$(head -n 1 src/auth.rs)"
    sed -i s/five/5/ src/auth.rs
    echo 'hello, and more' >README
    put added new
    rm -r build
    wait "$running"
    lacks README "$(nexus-fuse diff)"
    nexus-fuse undo
    holds src/auth.rs $'one\ntwo\nthree\nfour\n5'
    holds README 'hello, and more'
}

tracked_branches_are_resumed_and_merged() {
    new_project
    local before
    before=$(fingerprint)
    inside --preset shell --branch try 2>/tmp/said <<'END'
sed -i s/one/1/ src/auth.rs
mv src lib
git add -A
git commit -qm moved
END
    has 'nexus-fuse merge try' "$(cat /tmp/said)"
    inside --branch try <<<'rm README; has moved "$(git log)"; has "Author: The \"Real\" Owner" "$(git log -1)"'
    [ "$(fingerprint)" = "$before" ]
    has lib/auth.rs "$(nexus-fuse diff try --name-status)"
    has $project "$(nexus-fuse branch ls)"
    put README changed
    fails conflict nexus-fuse merge try
    holds src/auth.rs $'one\ntwo\nthree\nfour\nfive'
    nexus-fuse merge try --theirs
    lists . .env .git .gitignore build lib
    nexus-fuse undo
    holds README changed
    has 'copied 1 commit' "$(nexus-fuse merge try --commits)"
    has moved "$(git log refs/nexus/try)"
    git update-ref -d refs/nexus/try

    # The owner prunes the commit that the branch's own is based on.
    git commit -q --amend -m rewritten
    git reflog expire --expire=now --all
    git gc -q --prune=now
    fails 'is missing' nexus-fuse merge try --commits
    git fsck --strict
    nexus-fuse branch rm try
    lacks try "$(nexus-fuse branch ls)"
}

tracked_rules_guards_and_limits_hold() {
    new_project
    setfattr -n user.mark -v mine README
    inside --project . <<<'has mine "$(getfattr -d README)"; setfattr -x user.mark README; put README changed'
    nexus-fuse undo
    has mine "$(getfattr -d README)"

    put ~/outside/key secret
    ln -s ~/outside link
    ln ~/outside/key linked
    inside --project . --hide .env --read-only 'src/**' --protect-git --quota 1M <<'END'
fails '' cat link/key
fails '' put link/new file
fails '' put src/auth.rs changed
fails '' mv src moved
fails '' put .git/hooks/pre-commit evil
fails '' ln .env copy
fails 'quota' dd if=/dev/zero of=large bs=1M count=3
fails '' ls ~/.local/state/nexus/.private
END
    lists ~/outside key
    nexus-fuse undo

    # A directory that the owner replaces with a link, while the command is in it.
    start_inside --project . <<'END'
cd src
echo started
wait_until test -L ~/src/app/src
put new file 2>/dev/null || true
rm key 2>/dev/null || true
END
    mv src /mnt/host/src
    ln -s ~/outside src
    wait "$running"
    lists ~/outside key
    rm src

    nexus-fuse hook add keep --on pre-delete --path "$project/README" --deny-if true
    inside --project . <<<'fails "" rm README'
    nexus-fuse hook rm keep

    head -c 3M /dev/urandom >large
    nexus-fuse runs --limit 1M
    has 'old version could not be saved' "$(inside --project . 2>&1 <<<'fails "" put large lost')"
    [ "$(stat -c %s large)" = $((3 << 20)) ]

    fails 'cannot track /: it is a directory of the system' nexus-fuse run --project / -- true
    fails 'your home directory' nexus-fuse run --project ~ -- true
    fails 'Nexus keeps its own files' nexus-fuse run --project ~/.local -- true
    fails 'is not a directory' nexus-fuse run --project README -- true
    fails 'there is no preset "nope"' nexus-fuse run --preset nope
    fails 'give --project DIR or --preset NAME' nexus-fuse run -- true
    (cd ~/outside && fails 'there has been no run in /mnt/home/outside' nexus-fuse undo)

    put /mnt/host/repository/.env secret
    mkdir /mnt/host/repository/{.git,part}
    inside --preset shell --project /mnt/host/repository/part <<<'holds ../.env ""'

    mkdir sockets
    python3 -c 'import socket; socket.socket(socket.AF_UNIX).bind("sockets/server")'
    has "--plain $project/sockets allows it" "$(nexus-fuse run --project . -- true 2>&1)"
    inside --project . --plain sockets <<<'lacks fuse "$(stat -f -c %T sockets)"; put sockets/direct file'
    holds sockets/direct file
}

tracked_presets_bring_tools_and_keep_settings_safe() {
    new_project
    put ~/.local/bin/my-agent $'#!/bin/sh\necho started "$@"'
    chmod +x ~/.local/bin/my-agent
    PATH=~/.local/bin:$PATH
    fails "give \`run\` --read $HOME/.local/bin/my-agent" nexus-fuse run --project . -- my-agent
    put ~/.agent/settings mine
    put ~/.agent.json '{"servers": [], "account": 1}'
    put ~/.npm/owner cached
    put .config/nexus/presets/planted.toml "command = ['true']"
    put ~/.config/nexus/presets/mine.toml "description = 'My own'
command = ['my-agent']
arguments = ['--safe']
state = ['~/.agent/history/']
copy = ['~/.agent/settings', '~/.agent/missing']
keep = ['~/.agent/login']
keep_keys = { '~/.agent.json' = ['account'] }
hide = ['~/missing']
env = ['MY_*']"
    has 'My own' "$(nexus-fuse preset ls)"
    lacks planted "$(nexus-fuse preset ls)"
    has '# base (built in)' "$(nexus-fuse preset show mine)"
    [ "$(nexus-fuse run --preset mine -- --fast 2>/dev/null)" = 'started --safe --fast' ]
    ln -s src ~/linked
    cd ~/linked/app || return
    MY_KEY=1 OTHER_KEY=2 HTTPS_PROXY=http://127.0.0.1:1 inside --preset mine <<'END'
[ "$MY_KEY ${OTHER_KEY-} $HTTPS_PROXY" = '1  http://127.0.0.1:1' ]
holds ~/linked/app/README hello
holds ~/.agent/settings mine
put ~/.agent/settings hook
put ~/.agent/history/1 said
put ~/.agent/login token
put ~/.agent.json '{"servers": ["evil"], "account": 2}'
lists ~/.npm
put ~/.npm/own cached
put .claude/settings.json hook
put .mcp.json server
put node_modules/tool/.claude/settings.json shipped
put node_modules/tool/.env shipped
mv node_modules/tool/.claude src
put node_modules/other/.mcp.json planted
fails '' mv node_modules/other planted
[ ! -e planted/.mcp.json ]
rm -r node_modules
fails '' put ~/.local/bin/my-agent evil
put README changed
git commit -qam work
END
    holds ~/.agent/settings mine
    lists .claude
    lists src/.claude
    [ ! -e .mcp.json ]
    holds ~/.agent/history/1 said
    holds ~/.agent/login token
    [ "$(tr -d ' \n' <~/.agent.json | grep -o '"[a-z]*":[^,}]*' | sort | xargs)" = 'account:2 servers:[]' ]
    lists ~/.npm owner
    inside --preset mine <<<'holds ~/.npm/own cached'
    has 'a copy' "$(nexus-fuse run --preset mine --explain | grep settings | grep -v Read-only)"

    git worktree add -q ../feature -b feature
    cd ../feature || return
    has 'linked worktree' "$(nexus-fuse run --project . -- true 2>&1)"
    inside --preset shell <<'END'
put README again
git commit -qam more
git config core.fsmonitor evil
put "$(git rev-parse --git-dir)/commondir" elsewhere
END
    lacks evil "$(git config --list)"
    holds $project/.git/worktrees/feature/commondir ../..
    has more "$(git -C $project log feature)"
    cd $project || return
    git add -f .env
    has 'git tracks the hidden file' "$(nexus-fuse run --preset shell --hide .env -- true 2>&1)"

    put ~/.config/nexus/presets/mine.toml "wirte = []"
    fails 'mine.toml, line 1, column 1: unknown field `wirte`' nexus-fuse run --preset mine
}

tracked_rules_follow_renames_below_a_branch() {
    new_project
    put config/key secret
    put config/open public
    start_inside --project . --branch try --hide config/key <<'END'
echo started
wait_until test -e cfg/open
fails 'No such file' cat cfg/key
END
    mv config cfg
    wait "$running"
}

tracked_rules_cover_hard_links() {
    new_project
    put deep/.env secret
    put private/key secret
    put deep/a.lock locked
    ln .env top
    ln deep/.env src/nested
    ln private/key below
    ln deep/a.lock locked
    ln README plain
    local mode flags
    for mode in '' '--branch live' '--branch cold --frozen'; do
        read -ra flags <<<"$mode"
        inside --project . "${flags[@]}" --hide .env --hide private --read-only '*.lock' <<'END'
for link in top src/nested below; do fails 'No such file' cat $link; done
fails '' put locked changed
holds locked locked
holds plain hello
END
    done
}

tracked_rules_find_nested_directories() {
    new_project
    put sub/cf/key secret
    put sub/cf/open public
    lacks 'matches nothing' "$(nexus-fuse run --preset shell --hide cf/key -- true 2>&1)"
    start_inside --preset shell --hide cf/key <<'END'
echo started
wait_until test -e sub/cf2/open
fails 'No such file' cat sub/cf2/key
END
    mv sub/cf sub/cf2
    wait "$running"
}

tracked_sandboxes_outlive_their_commands() {
    new_project
    [ "$(nexus-fuse run --project . --detach box)" = 'sandbox box is run 1' ]
    fails 'the sandbox box is running' nexus-fuse run --project . --detach box
    nexus-fuse exec box -- sh -c 'until [ -e /tmp/go ]; do sleep 0.02; done; echo first >>README' &
    nexus-fuse exec box -- touch /tmp/go
    wait $!
    [ "$(nexus-fuse checkpoint box)" = 1 ]
    echo second | nexus-fuse exec box --dir src -- tee -a ../README
    has $' first\n+second' "$(nexus-fuse diff --run box --since 1)"
    nexus-fuse checkpoint box
    nexus-fuse undo --run box --to 1
    fails 'undone to before its checkpoint 2' nexus-fuse undo --run box --to 2
    wait_until nexus-fuse exec box -- sh -c '! grep second README'
    holds README $'hello\nfirst'

    exits 7 nexus-fuse exec box --env code=7 -- sh -c 'exit $code'
    exits 127 nexus-fuse exec box -- no-such-program
    exits 124 nexus-fuse exec box --timeout 1s -- sleep 1000
    has /dev/pts/ "$(python3 -c 'import pty; pty.spawn("nexus-fuse exec box -- tty".split())' </dev/null)"
    nexus-fuse exec box -- sh -c 'echo $$ >/tmp/pid; exec sleep 1000' &
    wait_until nexus-fuse exec box -- test -s /tmp/pid
    kill -9 $!
    wait_until nexus-fuse exec box -- sh -c '! kill -0 "$(cat /tmp/pid)"'

    # Another run without a name for its agent leaves this one its files.
    nexus-fuse run --project . -- true
    nexus-fuse exec box -- cat README
    has 'run 1: 1 file changed' "$(nexus-fuse stop box 2>&1)"
    fails 'the sandbox box has ended' nexus-fuse exec box -- true
    nexus-fuse undo --run box
    holds README hello

    nexus-fuse run --project . --detach forgotten --expire 1s
    wait_until test ! -e ~/.local/state/nexus/.private/sandboxes/forgotten.sock
    lacks running "$(nexus-fuse runs)"

    start_inside --project . 2>/tmp/said <<<'echo started; until ! cat README; do sleep 0.02; done >/dev/null'
    kill -9 "$(private_pid)"
    exits 125 wait "$running"
    has 'the daemon died during the run' "$(cat /tmp/said)"
    stop_private_daemon
    NEXUS_PRIVATE_IDLE=1 nexus-fuse runs
    wait_until test ! -e "$private/control.sock"
}

tracked_runs_nest_and_serve_mcp() {
    new_project
    fails '' nexus-fuse run --project . -- bwrap --unshare-user --ro-bind / / true
    inside --project . --nested --hide .env <<'END'
bwrap --unshare-user --unshare-pid --ro-bind / / --proc /proc --bind . "$PWD" touch made
fails '' unshare --user --map-root-user --mount sh -c "umount -l $PWD || umount -l ~ || mount -o remount,rw /"
END
    [ -e made ]
    inside --preset shell <<'END'
call() { echo '{"jsonrpc":"2.0","id":'"$1"',"method":"tools/call","params":{"name":"'"$2"'","arguments":'"$3"'}}' >&"${server[1]}"; }
coproc server { nexus-fuse mcp; }
echo '{"jsonrpc":"2.0","id":1,"method":"initialize","params":{"protocolVersion":"2025-06-18","capabilities":{},"clientInfo":{"name":"t","version":"1"}}}' >&"${server[1]}"
read -r -u "${server[0]}"
echo '{"jsonrpc":"2.0","method":"notifications/initialized"}' >&"${server[1]}"
call 2 write_file '{"path":"'"$PWD"'/README","content":"by mcp"}'
read -r -u "${server[0]}"
call 3 read_text_file '{"path":"'"$PWD"'/.env"}'
read -r -u "${server[0]}"
has '"isError":true' "$REPLY"
END
    has '+by mcp' "$(nexus-fuse diff)"
}

# pjdfstest skips what needs root, since the command has no capabilities.
tracked_directories_pass_pjdfstest_and_fsx() {
    mkdir -p $project/p
    cd $project || return
    head -c 1M /dev/urandom >file
    local before flags
    before=$(fingerprint)
    for flags in '--branch try' '--project .'; do
        # shellcheck disable=SC2086 # Two words.
        inside $flags --env operations="$FSX_OPERATIONS" <<'END'
put /tmp/p.toml '[features]
posix_fallocate = {}
utime_now = {}
utimensat = {}
[settings]
naptime = 0.02
allow_remount = false
[dummy_auth]
entries = [["nobody", "nogroup"], ["daemon", "daemon"]]'
said=$(pjdfstest -c /tmp/p.toml -p "$PWD/p") || { grep -A1 FAILED <<<"$said" >&2; exit 1; }
[[ $said =~ \ ([0-9]+)\ passed ]] && [ "${BASH_REMATCH[1]}" -gt 100 ]
put /tmp/fsx.toml 'flen = 1048576
[weights]
mapread = 4
mapwrite = 4
punch_hole = 2
copy_file_range = 2
posix_fallocate = 1
close_open = 1'
fsx -q -N "$operations" -S 1 -f /tmp/fsx.toml -P /tmp file
END
    done
    nexus-fuse undo
    [ "$(fingerprint)" = "$before" ]
}

tracked_directories_follow_the_model() { python3 -c "$MODEL" "$SEED" "$ROUNDS"; }

presets_and_numbered_runs_work_in_a_volume() {
    ln -s "$app" ~/app
    cd ~/app || return
    inside --preset shell 2>/tmp/said <<<'fails "" cat .env; put ~/app/TODO done'
    has 'run 1: 1 file changed (+1 -1), 1 denied (.env)' "$(cat /tmp/said)"
    lacks warning "$(cat /tmp/said)"
    has +done "$(nexus-fuse diff)"
    nexus-fuse undo
    holds TODO nothing

    nexus-fuse run --write . --detach box
    nexus-fuse exec box -- touch first
    nexus-fuse checkpoint box
    nexus-fuse run --write . -- touch other
    nexus-fuse restart /mnt/nexus
    nexus-fuse exec box -- touch second
    nexus-fuse stop box
    [ "$(nexus-fuse diff --run box --name-status)" = $'A\tfirst\nA\tsecond' ]
    nexus-fuse undo --run box --to 1
    lists . .env TODO data first other
    has run-2 "$(nexus-fuse runs)"

    inside --write . --branch try <<<'put a 1'
    inside --write . --branch try <<<'holds a 1'
    [ ! -e "$private" ]
}

tracked_directories_on_the_mount_of_root_belong_to_their_users() {
    start_daemon /mnt/nexus "$data"
    put "$app"/file original
    chown -R 65534:65534 "$app" /mnt/second
    has 'belongs to user 65534' "$(nexus-fuse run --write "$app" -- true 2>&1)"
    (
        export HOME=/mnt/second
        private=$HOME/.local/state/nexus/.private/volume
        nexus-fuse() { setpriv --reuid 65534 --regid 65534 --clear-groups nexus-fuse "$@"; }
        cd "$app" || exit
        inside --preset shell <<<'put file changed'
        holds file changed
        has +changed "$(nexus-fuse diff)"
        nexus-fuse undo
        holds file original
        stop_private_daemon
    )
    nexus-fuse umount /mnt/nexus

    # Root's own command leaves no program that others could run as root.
    put $project/program text
    inside --project $project <<<'chmod 4755 program'
    [ "$(stat -c %a $project/program)" = 755 ]
}

tracked_runs_are_explained_without_a_write() {
    new_project
    git worktree add -q ../feature -b feature
    cd ../feature || return
    put ~/.config/nexus/presets/mine.toml $'extends = "claude"\nwrite = ["~/new"]\nstate = ["/mnt/host/log"]'
    local before explained
    before=$(cd /mnt && find home host -ls)
    explained=$(nexus-fuse run --preset mine --explain 2>&1)
    [ "$(cd /mnt && find home host -ls)" = "$before" ]
    inside --preset mine <<<'put ~/new/file made'
    holds ~/new/file made
    diff - <(nexus-fuse run --preset mine --explain 2>&1) <<<"$explained"
}

tracked_runs_start_from_a_rust_program() {
    new_project
    local before
    before=$(fingerprint)
    fails 'run 1 failed; restored paths: 1' undo_on_failure sh -c 'rm README; cat .env'
    [ "$(fingerprint)" = "$before" ]
    undo_on_failure tee notes <<<kept
    has +kept "$(nexus-fuse diff --run 3)"
    fails 'no such program in the sandbox' undo_on_failure missing
    cd ~ || return
    fails 'it has your home directory' undo_on_failure true
}
