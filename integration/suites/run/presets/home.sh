#!/usr/bin/env bash
# shellcheck disable=SC2016,SC2154 # Quoted words are expanded later, and cases.sh sets the variables.
# The cases of mod.rs about the home directory under a preset. With an open network, they need no network namespace.

tracked_logins_are_renewed_in_all_open_runs() {
    new_project
    local login=~/.claude/.credentials.json
    put $login '{"token": "old"}'
    put ~/.claude.json '{"primaryApiKey": "old"}'
    start_inside --preset claude --open-network --env login=$login 2>/tmp/said <<'END'
put ~/.claude.json '{"primaryApiKey": "old", "own": 1}'
echo started
wait_until grep second $login
wait_until grep second ~/.claude.json
grep -q own ~/.claude.json
put $login '{"token": ""}'
wait_until grep second $login
echo repaired
wait_until grep outside $login
put $login '{"token": "second"}'
put ~/.claude.json '{"primaryApiKey": "old"}'
END
    inside --preset claude --open-network --env login=$login <<'END'
sed -i s/old/second/ $login ~/.claude.json
cp $login ~/.backup
END
    read -r -u "$output"
    put $login '{"token": "outside"}'
    wait "$running"
    has outside "$(cat $login)"
    has second "$(cat ~/.claude.json)"
    has 'was renewed elsewhere' "$(cat /tmp/said)"
    inside --preset shell --open-network <<<'fails "" grep -rE "second|outside" ~/.[a-z]*'
}

tracked_agents_get_their_own_history_answers_and_hooks() {
    new_project
    local own=~/.claude/projects/-mnt-home-src-app file
    put $own/memory/notes mine
    for file in .claude/{projects/-srv/1.jsonl,plans/plan.md,history.jsonl} .codex/history.jsonl; do put ~/"$file" foreign; done
    put ~/.claude.json '{"projects": {"/srv": {"history": ["foreign"]}}}'
    put ~/.claude/settings.json '{"statusLine": {"command": "sh ~/scripts/status.sh"}}'
    put ~/scripts/status.sh 'echo fine'
    put ~/dotfiles/deploy/SKILL.md skill
    mkdir ~/.claude/skills
    ln -s ~/dotfiles/deploy ~/.claude/skills
    inside --preset claude --open-network --env own=$own 2>/tmp/said <<'END'
fails '' grep -r foreign ~/.claude ~/.claude.json
holds $own/memory/notes mine
holds ~/.claude/skills/deploy/SKILL.md skill
fails Read-only put ~/scripts/status.sh planted
put $own/2.jsonl said
put $own-src/3.jsonl said
put ~/.claude/history.jsonl said
put ~/.claude.json '{"projects": {"'$PWD'": {"hasTrustDialogAccepted": true, "mcpServers": "planted"}}}'
for file in .claude/{settings.json,hooks/new,unknown} .bashrc src/.mcp.json; do put ~/$file planted; done
END
    has '.claude/settings.json, /mnt/home/src/.mcp.json for one run only' "$(cat /tmp/said)"
    holds $own/2.jsonl said
    lacks hasTrust "$(cat ~/.claude.json)"
    inside --preset claude --open-network --env own=$own --read-only $own/memory <<'END'
fails '' grep -r planted ~
has '"hasTrustDialogAccepted": true' "$(cat ~/.claude.json)"
holds ~/.claude/history.jsonl said
holds $own-src/3.jsonl said
fails Read-only rm $own/memory/notes
END

    put ~/.codex/work.config.toml 'model = "m"'
    inside --preset codex --open-network <<'END'
fails '' grep -r foreign ~/.codex
[ -s ~/.codex/work.config.toml ]
printf 'notify = ["planted"]\n[projects."%s"]\ntrust_level = "trusted"\n' "$PWD" >~/.codex/config.toml
END
    inside --preset codex --open-network <<<'grep -q trusted ~/.codex/config.toml; fails "" grep -r planted ~/.codex'
    fails "run --preset claude -- claude 'fix the test'" nexus-fuse run --preset claude --open-network -- 'fix the test'
}

tracked_writes_to_home_last_and_are_named() {
    new_project
    local said flags=(--preset shell --open-network)
    PATH=~/.tools:$PATH
    said=$(inside "${flags[@]}" 2>&1 <<<'put ../billing/main.py work; put ~/.state 1; put ~/.tools/git x; ln -s /tmp ~/data')
    has '/mnt/home/src/billing outside the project' "$said"
    has '--write /mnt/home/src would' "$said"
    lacks /.state "$said"
    [ ! -e ../billing ]
    holds "$(grep -oP 'it is kept in \K.*' <<<"$said")/src/billing/main.py" work

    # The link that the first run left is where this one needs a mount point.
    put ~/data/inner/file mine
    start_inside "${flags[@]}" --read ~/data/inner <<'END'
holds ~/data/inner/file mine
holds ~/.state 1
[ ! -e ~/.tools/git ]
mv ../billing ../renamed
echo started
sleep 1000
END
    fails 'a run is open' nexus-fuse preset clean --everything
    kill -9 "$running"
    wait_until nexus-fuse preset clean
    said=$(inside "${flags[@]}" 2>&1 <<<'lists .. app renamed')
    has 'a run that was killed wrote /mnt/home/src/renamed' "$said"

    nexus-fuse run "${flags[@]}" --branch try --detach box
    nexus-fuse exec box -- sh -c 'test ! -e ../renamed && echo 1 >~/notes'
    has 'wrote /mnt/home/notes' "$(nexus-fuse stop box 2>&1)"
    inside "${flags[@]}" --project ~/data <<<'[ ! -e ~/src ]; [ ! -e ~/.state ]'
    has "$project" "$(nexus-fuse preset du)"
    nexus-fuse preset clean --everything
    lacks "$project" "$(nexus-fuse preset du)"
    fails 'nothing is kept for /usr' nexus-fuse preset clean /usr
}

tracked_downloads_are_trimmed_and_conversations_stay() {
    new_project
    put ~/.config/nexus/presets/base.toml 'download_limit = "1M"'
    # The preset codex of release 0.2.0 had its sessions under this key.
    put ~/.config/nexus/presets/old.toml 'cache = ["~/.codex/sessions", "~/.cache/notes"]'
    inside --preset old <<'END'
mkdir ~/.cache/{notes,tool}
head -c 700K /dev/urandom | tee ~/.codex/sessions/1 ~/.cache/notes/1 ~/.cache/tool/1 >~/file
chmod a-w ~/.cache/tool
END
    mkdir ~/second
    has 'of cached downloads' "$(inside --preset old --project ~/second 2>&1 <<<'head -c 700K /dev/urandom >~/.npm/1')"
    inside --preset old --project ~/second <<<'lists ~/.npm 1'
    inside --preset codex --open-network <<<'lists ~/.cache notes; lists ~/.codex/sessions 1; [ -s ~/file ]'
}
