#!/usr/bin/env bash
# shellcheck disable=SC2016 # The confined shell expands those.
# Presets in workspaces. The suite `run` has their cases for the live files of a server.

# preset TOKEN SCRIPT FLAG...: leaves what `run` says in the file `said`.
preset() {
    mkdir -p home
    HOME=$WORK/home with "$1" run --preset shell "${@:3}" -- bash -ec "$2" 2>said || { cat said >&2; return 1; }
}
holding_run() { grep -oP 'accept --run \K\d+' said | head -1; }

app_repository() (
    cd "$HUB/app" || exit
    mkdir -p .vscode old/.vscode
    echo mine | tee .vscode/settings.json >old/.vscode/tasks.json
    echo .env >.gitignore
    git init -q -b main --template=
    mkdir .git/hooks
    git remote add origin https://me:DUMMY@example.invalid/a
    git add -A
    git commit -qm base
)

# as_local SCRIPT: compares its output in a local branch with that in the workspaces `cache` and `delegate`.
as_local() {
    local script="$1; find . -name .git -prune -o -type f -exec cksum {} + | sort"
    app_repository
    mkdir home
    HOME=$WORK/home nexus-fuse run --preset shell --project "$HUB/app" --branch local -- bash -ec "$script" >expected
    for options in cache delegate; do
        fork $options
        preset $options "$script" -o $options | diff expected -
    done
}

test_preset_files() {
    as_local '
        git config alias.hi "!echo hi"; git config branch.main.remote origin; cat .git/config
        exec 3<>.vscode/settings.json; echo ours >&3; cat /dev/fd/3 .vscode/settings.json
        echo more >>.vscode/settings.json; sed -i s/ours/both/ .vscode/settings.json
        exec 3>draft; mv draft .mcp.json; echo late >&3; exec 3>&-
        mkdir made; echo skill >made/file; mv made .claude; mv .claude/file free; cp src/a .envrc
        rm -r old; mkdir old; echo again >old/again
        cat .env 2>&1 || echo own >.env'
    prints "--read /work/.env would show it" cat said
    prints "remote = origin" with delegate cat /.git/config
    is "$(with delegate cat /.vscode/settings.json)" mine
}

test_preset_git() {
    as_local '
        git switch -qc topic; echo two >>src/a; git commit -qam two
        git switch -q main; echo more >>docs/manual; git commit -qam more
        git rebase -q main topic; git branch -qu main
        git clone -q --template= . inner; git worktree add -q tree main; git -C tree status --short
        git log --format=%s; git status --short'
    prints "a new worktree is held" cat said
    with delegate cat /inner/.git/HEAD
}

test_preset_consent() {
    app_repository
    chown -R 1234:1235 "$HUB/app"
    user bob editor app
    user eve viewer app
    fork task
    fork sibling
    preset task 'echo evil | tee .git/hooks/pre-commit .vscode/settings.json >src/a' -o delegate
    local run
    run=$(holding_run)
    hub restart
    is "$(preset task 'cat .vscode/settings.json; ls .git/hooks')" evil
    prints "inactive until" cat said
    is "$(preset sibling 'cat .vscode/settings.json')" mine
    prints "accept --run $run" with bob diff task
    prints "accept --run $run" hub merge task --all --json
    is "$(cat "$HUB"/app/{src/a,.vscode/settings.json} | xargs)$(ls "$HUB/app/.git/hooks")" "evil mine"

    refused "allows no command" with task accept --run "$run"
    refused "no run $run" with eve accept --run "$run"
    is "$(with eve diff --held --run "$run")" ""
    prints +evil with bob diff --held --run "$run"
    with bob accept --run "$run" /app/.vscode
    prints "accept --run $run" hub branch rm task
    fork task
    preset task true
    refused "" grep -E "held from run|yours wins" said
    hub accept --run "$run" app/.git
    is "$(stat -c %u:%g:%s "$HUB"/app/{.git/hooks/pre-commit,.vscode/settings.json} | xargs)" "1234:1235:5 1234:1235:5"

    preset bob 'echo live >.envrc' --project /work/app
    test ! -e "$HUB/app/.envrc"
    with bob accept
    is "$(cat "$HUB/app/.envrc")" live
    with bob undo
    test ! -e "$HUB/app/.envrc"
}

test_preset_limits() {
    app_repository
    hub agent add worker --write "$HUB/app" --hide '**/.env' --read-only '**/settings.json' --protect-git
    fork task --quota 3M
    preset task 'for command in "cat .env" "touch .env" "rm .vscode/settings.json" "git config a.b c" "git init new"; do
        ! $command || exit; done; head -c 2M /dev/urandom >.mcp.json' --lift .env
    refused "quota exceeded" preset task 'head -c 2M /dev/urandom >.envrc' --project /work/src
    hub branch set task --quota 20M
    preset task 'head -c 2M /dev/urandom >.envrc'

    user bob editor app
    hub snapshot create "$HUB/app" before
    is "$(preset bob 'git remote get-url origin; ! touch .envrc' -o snapshot=before)" https://example.invalid/a
}

test_preset_named_hooks() {
    app_repository
    git -C "$HUB/app" config core.hooksPath "$HUB/app/src"
    git init -q "$HUB/app/inner"
    git -C "$HUB/app/inner" config core.hooksPath /elsewhere/hooks
    fork task
    preset task 'echo evil >src/pre-commit'
    prints "yet: src/pre-commit" cat said
    prints "does not cover" cat said
}

test_saved_grants() {
    fork task
    hub branch create "$HUB/other" foreign
    hub token create agent:stranger --branch foreign >"$WORK/foreign"
    mkdir home
    export HOME=$WORK/home
    with task run --preset shell --detach box
    refused "add --save" nexus-fuse allow box docs.example
    prints "start it again" nexus-fuse allow box --lift .env --save
    nexus-fuse stop box
    with task allow /app docs.example --save
    prints "--lift /app/.env" with task allow /app --list
    is "$(preset task 'cat .env' --at /srv/app)" KEY=1
    prints docs.example with task run --preset shell --explain
    refused "" grep docs.example <(with foreign run --preset shell --explain)
}

test_preset_in_progress() {
    app_repository
    fork task
    mkdir home
    export HOME=$WORK/home
    in_box() { nexus-fuse exec box -- sh -ec "$1"; }
    with task run --preset shell -o delegate --detach box
    in_box 'echo one >.envrc; echo two >.vscode/settings.json'
    hub diff task 2>said
    hub accept --run "$(holding_run)" --discard app/.vscode
    wait_until in_box 'grep mine .vscode/settings.json'
    hub restart
    wait_until in_box 'grep one .envrc'
    in_box 'echo three >>.envrc'
    prints .envrc nexus-fuse stop box
    hub accept --run "$(holding_run)" app/.envrc
    is "$(xargs <"$HUB/app/.envrc")" "one three"
}

test_preset_after_accept() {
    local first second settings=$HUB/app/.vscode/settings.json
    app_repository
    user eve viewer app
    fork task
    preset task 'echo one >>.vscode/settings.json; git config alias.st status; mkdir .husky; echo a >.husky/pre-commit'
    hub accept --run "$(holding_run)"
    is "$(preset task 'git config alias.st; cat .husky/pre-commit; echo two >>.vscode/settings.json' | xargs)" "status a"
    first=$(holding_run)
    preset task 'echo three >>.vscode/settings.json'
    second=$((first + 1))
    hub accept --run "$first"
    hub accept --run "$second"
    is "$(xargs <"$settings")" "mine one two three"
    is "$(preset task 'xargs <.vscode/settings.json')" "mine one two three"
    refused "" grep accept said

    refused "no run" with eve undo --run "$second"
    hub undo --run "$second"
    is "$(xargs <"$settings")" "mine one two"
    echo edited >"$settings"
    refused "" hub accept --run "$second"
    hub accept --run "$second" --force
    hub undo --run "$second"
    is "$(cat "$settings")" edited
}
