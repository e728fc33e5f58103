#!/usr/bin/env bash
# shellcheck disable=SC2016,SC2154 # Quoted words are expanded later, and cases.sh sets the variables.
# The cases of mod.rs about what an agent lacks, and how its user learns of it. Each runs in a volume and in a tracked directory.

# Runs the script on standard input as an agent would: not from its command line. `prompt TEXT` calls the hook.
as_agent() {
    local hook='prompt() { /dev/nexus-prompt <<<"{\"prompt\": \"$1\"}"; }'
    said=$(nexus-fuse run --preset claude "$@" -- bash -c 'eval "$(cat)"' <<<"$hook; $(script)" 2>&1) || { echo "$said" >&2; return 1; }
}

advice_arrives_at_prompts_and_at_the_exit() {
    held_project
    CC=own as_agent <<<'[[ $CC == own && $(prompt hello) == "{}" ]]'
    [ "$(wc -l <<<"$said")" = 1 ]
    put ../lib/package.json '{}'
    put package.json '{"dependencies": {"lib": "file:../lib"}}'
    put ~/shot.png image
    put ~/.git-credentials https://me:DUMMY@git.example.test
    git config --global credential.helper store
    export MAVEN_OPTS=-Ddb.password=DUMMY
    as_agent <<'END'
told=$(prompt 'see ~/shot.png.')
for text in systemMessage '/lib would show' 'shot.png would show' '--env MAVEN_OPTS'; do has "$text" "$told"; done
lacks DUMMY "$told$(env)"
[ "$(prompt again)" = '{}' ]
GIT_TERMINAL_PROMPT=0 fails "--read $HOME/.git-credentials" git credential fill <<<url=https://git.example.test
END
    for text in '/lib would show' 'shot.png would show' '--env MAVEN_OPTS'; do has "$text" "$said"; done
    nexus-fuse allow . --read ../lib --env MAVEN_OPTS --save
    as_agent <<<'holds ../lib/package.json "{}"; has DUMMY "$MAVEN_OPTS"; touch made'
    lacks would "$said"
    fails 'only the name' nexus-fuse allow . --env A=b --save
    fails --save nexus-fuse allow 1 --read ../lib
    rm -r ../lib
    ln -s ~/shot.png ../lib
    as_agent <<<'[ ! -e ~/shot.png ]'
    has 'is left out' "$said"
    nexus-fuse allow . --read ../lib --forget
}

advice_grants_no_more_than_was_denied() {
    held_project
    git remote add other https://me:DUMMY@git.example.test/app
    put .env.local DUMMY
    put .npmrc //registry.example.test/:_authToken=DUMMY
    said=$(nexus-fuse run --preset shell -- sh -c 'git status; cat .npmrc .env.local' 2>&1 || true)
    lacks --lift "$said"
    has '--read .env.local would show it' "$said"
    has '--read .npmrc would show them' "$said"
    holding --read .env.local --read .npmrc <<<'holds .env.local DUMMY; grep DUMMY .npmrc'
}

lost_branches_and_stashes_are_named() {
    held_project
    local main script
    main=$(git branch --show-current)
    git branch wip
    put .vscode/settings.json edited
    git stash -q
    holding <<'END'
put new text
git stash -u && git stash pop
git add new && git commit -m new && git reset HEAD~
git branch own && git branch -d own && git branch -m wip renamed && git branch -m renamed wip
git gc
END
    lacks 'your git repository' "$said"
    holding <<<'git branch -D wip; git stash clear; git reset HEAD~'
    has "has deleted the branch wip; reset the branch $main; removed 1 stash. \`nexus-fuse undo --run 2\`" "$said"
    nexus-fuse undo
    for script in 'rm -rf .git' "rm -rf .git; git init -b $main; git add -A; git commit -m fresh"; do
        holding <<<"$script"
        has "$main" "${said#*your git repository}"
        has 'wip; ' "$said"
        has 'removed 1 stash' "$said"
        nexus-fuse undo
        git rev-parse wip stash
    done
}

the_flag_for_a_subfolder_or_second_folder_is_named_and_saved() {
    held_project
    local top=$PWD second=${PWD%/*}/second
    mkdir part "$second"
    cd part || return
    as_agent <<<"has '--project $top would' \"\$(prompt hello)\""
    # A program that has drawn on the terminal has covered the warning.
    said=$(python3 -c 'import pty, sys; pty.spawn(sys.argv[1:])' nexus-fuse run --preset shell -- \
        sh -c 'stty raw; getent hosts a.test; until grep -q a.test "$NEXUS_SANDBOX"; do sleep 0.1; done; stty -raw' </dev/null)
    has "--project $top would" "${said#*run 2:}"
    fails 'directory above' nexus-fuse allow . --project "$second" --save
    nexus-fuse allow . --project .. --save
    as_agent <<<'git log; [[ $PWD == */part ]]'
    lacks warning "$said"
    as_agent --project . <<<'[ ! -e ../.vscode ]'

    edit() {
        nexus-fuse run --preset shell --acp -- sh -c "cat >heard; $1" 2>/tmp/said <<END
{"id":1,"method":"session/new","params":{"cwd":"$PWD","additionalDirectories":["$second"]}}
{"id":2,"method":"session/prompt","params":{"sessionId":"s","prompt":[{"type":"text","text":"hello"}]}}
END
    }
    for text in "$(edit true)" "$(cat heard)" "$(cat /tmp/said)"; do has "--write $second --save" "$text"; done
    nexus-fuse allow . --write "$second" --save
    lacks --save "$(edit "touch $second/made")"
    [ -e "$second/made" ]
}

another_repository_gets_another_home() {
    held_project
    local top=$PWD
    as_agent <<<'put ~/notes first; put ~/.cache/kept first'
    cd .. && mv "$top" earlier && git clone -q earlier "$top" && cd "$top" || return
    empty_commit() { git -c user.name=A -c user.email=a@example.test commit -q --allow-empty -m "$1"; }
    git switch -q --orphan pages
    empty_commit pages
    as_agent <<<'holds ~/notes first'
    rm -rf .git
    git init -q
    empty_commit other
    as_agent <<<'[[ ! -e ~/notes && ! -e ~/.cache/kept ]]; has "another repository" "$(prompt hello)"; put ~/notes second'
    holds "$(grep -oP 'The old one is in \K[^,]+' <<<"$said")/files/notes" first
    as_agent <<<'holds ~/notes second'
}

mcp_tokens_are_reported_or_get_stand_ins() {
    held_project
    export KEY=dummy-0123456789
    local settings='{"mcpServers": {"db": {"headers": {"Authorization": "Bearer '$KEY'"}}}}' file
    for file in .mcp.json ~/.claude.json; do put "$file" "$settings"; done
    put locales/de/auth.json '{"password": "Passwort"}'
    as_agent <<<'grep -q Passwort locales/de/auth.json'
    for file in "$PWD/.mcp.json" ~/.claude.json; do has "token of db in $file" "$said"; done
    lacks "$KEY" "$said"
    as_agent --secret KEY@api.example.test <<'END'
for file in .mcp.json ~/.claude.json; do
    has "Bearer $KEY" "$(cat "$file")"
    lacks dummy-0 "$(cat "$file")"
    sed -i '1s/{/{"userID": "new",/' "$file"
done
END
    lacks 'token of' "$said"
    nexus-fuse accept --force .mcp.json || true
    holds .mcp.json "$settings"
    for text in userID "Bearer $KEY"; do has "$text" "$(cat ~/.claude.json)"; done
    as_agent <<<'grep -q dummy-0 .mcp.json'
    git add .mcp.json
    as_agent --secret KEY@api.example.test <<<'git diff --exit-code'
    has 'KEY stays readable' "$said"
}
