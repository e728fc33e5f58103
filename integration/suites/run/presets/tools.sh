#!/usr/bin/env bash
# shellcheck disable=SC2016,SC2088,SC2154 # Quoted words are expanded later, and cases.sh sets the variables.
# The cases of mod.rs about the user's toolchains and settings under a preset.

tracked_toolchains_are_copy_on_write() {
    new_project
    export KIT_HOME=~/'odd, name/kit-1.0'
    put "$KIT_HOME/bin/kit" $'#!/bin/sh\ncat "$KIT_HOME/data/main"'
    chmod +x "$KIT_HOME/bin/kit"
    put "$KIT_HOME/data/main" one
    put "$KIT_HOME/etc/npmrc" $'a=1\n_auth=DUMMY'
    put "$KIT_HOME/credentials.json" DUMMY
    put ~/.cache/puppeteer/browser downloaded
    PATH=$KIT_HOME/bin:$PATH
    inside --preset shell 2>/tmp/said <<'END'
[ "$(kit)" = one ]
holds "$KIT_HOME/etc/npmrc" a=1
holds "$KIT_HOME/credentials.json" ''
holds ~/.cache/puppeteer/browser downloaded
put "$KIT_HOME/data/main" changed
END
    has 'your own copy is unchanged' "$(cat /tmp/said)"
    [ "$(kit)" = one ]
    inside --preset aider <<<'[ "$(kit)" = one ]'
    put "$KIT_HOME/data/unrelated" new
    has 'your own copy' "$(inside --preset shell <<<'rm "$KIT_HOME/data/unrelated"' 2>&1)"
    lacks 'your own copy' "$(inside --preset shell <<<true 2>&1)"
    start_inside --preset shell <<<'[ "$(kit)" = changed ]; echo; wait_until test -e finish'
    has 'another run' "$(inside --preset shell <<<'[ "$(kit)" = one ]; touch finish' 2>&1)"
    wait "$running"
    put "$KIT_HOME/data/main" upgraded
    inside --preset shell <<<'[ "$(kit)" = upgraded ]' 2>/tmp/said
    holds "$(sed -n 's/.*Their changes are in //p' /tmp/said)/data/main" changed

    # A layer that overlayfs cannot use.
    local work
    for work in ~/.cache/nexus/projects/*/toolchains/*/1/*/work; do rm -r "$work" && touch "$work"; done
    inside --preset shell <<<'put "$KIT_HOME/data/main" brief' 2>/tmp/said
    has 'end with this run' "$(cat /tmp/said)"
    [ "$(kit)" = upgraded ]
}

pnpm_gets_the_owners_store_path_without_a_project() {
    put ~/bin/pnpm ''
    put "$app/package.json" '{}'
    cd "$app" || return
    PATH=~/bin:$PATH inside --preset shell --mount /mnt/nexus --write . <<'END'
holds ~/.config/pnpm/rc 'store-dir="/mnt/nexus/.pnpm-store"'
put /mnt/nexus/.pnpm-store/package own
END
    lists /mnt/nexus/.pnpm-store
}

tracked_settings_arrive_without_credentials() {
    new_project
    put ~/.config/git/config $'[core]\nattributesFile = ~/attributes\n[includeIf "gitdir:~/src/"]\npath = work'
    put ~/.config/git/work $'[filter "up"]\nclean = tr a-z A-Z\n[http]\nproxy = DUMMY\nextraHeader = A: DUMMY'
    put ~/attributes 'loud filter=up'
    git config --global url.https://me:DUMMY@example.test/.insteadOf own:
    git config --global credential.helper '!echo DUMMY'
    put ~/.cargo/config.toml $'[registry]\ntoken = "DUMMY"\ndefault = "own"'
    inside --preset shell 2>/tmp/said <<'END'
lacks DUMMY "$(git config --list)"
holds ~/.cargo/config.toml $'[registry]\ndefault = "own"'
put loud text
git add loud
END
    if [ -n "${SERVED-}" ]; then has 'none of your includeIf' "$(cat /tmp/said)"; else [ "$(git show :loud)" = TEXT ]; fi
    put ~/.ssh/sign key
    printf '[gpg]\nformat = ssh\n[commit]\ngpgSign\n[user]\nsigningKey = ~/.ssh/sign\n' >>~/.gitconfig
    fails "--read $HOME/.ssh/sign would" nexus-fuse run --preset shell -- git commit -qm signed
    inside --preset shell --env GIT_CONFIG_PARAMETERS="'commit.gpgsign=false'" --read ~/.cargo/config.toml <<'END'
git commit -qm unsigned
grep -q DUMMY ~/.cargo/config.toml
END
}

tracked_secrets_are_hidden_at_their_second_paths() {
    new_project
    local name
    for name in ssh/id netrc tool/login gpg/key env; do put /mnt/host/$name DUMMY; done
    put /mnt/second/login DUMMY
    put /mnt/host/ssh/known_hosts host
    put /mnt/host/other public
    mkdir -p ~/.config
    ln -s /mnt/host/ssh ~/.ssh
    ln -s /mnt/host/netrc ~/.netrc
    ln -s /mnt/host/tool ~/.config/tool
    ln -sf /mnt/host/env .env
    ln -s /usr ~/system
    GNUPGHOME=/mnt/host/gpg inside --preset shell <<'END'
has '()' "($(grep -rls DUMMY /mnt/{host,alias,second} ~/.ssh/ || true))"
holds ~/.ssh/known_hosts host
holds /mnt/host/other public
END
    inside --preset shell --read ~/.ssh/id --read /mnt/host/tool <<<'holds ~/.ssh/id DUMMY; holds /mnt/host/tool/login DUMMY'
}

tracked_failures_name_what_was_withheld() {
    new_project
    local name said
    for name in shot.png src/shared/package.json .private/package.json papers/tax .ssh/id; do put ~/$name '{}'; done
    ln -s ../shared ~/.private ~/papers .
    put ~/.npmrc '//npm.example.test/:_authToken=DUMMY'
    put ~/.pip/pip.conf 'index-url = https://DUMMY@pypi.example.test/'
    put ~/.git-credentials https://me:DUMMY@npm.example.test
    git config --global credential.helper store
    export DATABASE_URL=db UNUSED_URL=other
    # The relay denies the name, and asks no server.
    local work='getent hosts npm.example.test; cat ~/shot.png ~/.ssh/id papers/tax; test "$DATABASE_URL"'
    said=$(exits 1 nexus-fuse run --preset shell -- sh -c "$work" 2>&1)
    has "(--env DATABASE_URL --read $HOME/.npmrc --read $HOME/shot.png --read $HOME/src/shared)" \
        "($(grep -oP -- '--(read|env) \S+(?= would)' <<<"$said" | paste -sd ' '))"
    has "--read $HOME/shot.png would" "$(nexus-fuse run --preset shell -- sh -c "$work; true" 2>&1)"
}
