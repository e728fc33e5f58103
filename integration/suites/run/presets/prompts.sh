#!/usr/bin/env bash
# shellcheck disable=SC2016,SC2154 # Quoted words are expanded later, and cases.sh sets the variables.
# The cases of mod.rs about steps that begin inside a run. Each runs in a volume and in a tracked directory.

# Prints the labels of the last run's steps that have one.
step_labels() { nexus-fuse timeline --json | grep -oP '"label": *"\K[^"]+' | paste -sd ,; }

a_command_adds_checkpoints_and_nothing_else() {
    held_project
    inside --project . <<'END'
put one 1
[ "$(nexus-fuse checkpoint --label $'second\e[2J\npart')" = 1 ]
put two 2
has '"checkpoint": 2' "$(env -u NEXUS_SANDBOX nexus-fuse checkpoint --json)"
for command in undo diff timeline status 'status .' 'snapshot ls' 'user ls' 'preset clean' 'run -- true'; do
    fails 'must be run outside' nexus-fuse $command
done
fails 'only on that run' nexus-fuse checkpoint 1
nexus-fuse preset ls >/dev/null
fails Read-only rm /run/nexus-sandbox/socket
python3 - <<'PYTHON'
import socket, time
def ask(request):
    with socket.socket(socket.AF_UNIX) as peer:
        peer.connect("/run/nexus-sandbox/socket")
        peer.sendall(request)
        peer.shutdown(socket.SHUT_WR)
        return peer.recv(4096).decode()
for request in (b"", b"\xff", b'{"undo": {}}', b'{"checkpoint": {"label": "", "run": 2}}'):
    assert "can only add a step" in ask(request), request
start, added = time.monotonic(), 0
while "Ok" in (reply := ask(b'{"checkpoint": {"label": ""}}')):
    added += 1
assert "one a second" in reply and 18 <= added <= 21 + time.monotonic() - start, (added, reply)
assert '"warning":null' in ask(b'{"prompt": {"label": "after the flood"}}')
PYTHON
END
    has second "$(nexus-fuse timeline)"
    lacks $'\e[2J' "$(nexus-fuse timeline)"
    nexus-fuse undo --to 1
    [[ -e one && ! -e two ]]
    exits 2 nexus-fuse checkpoint 2>/dev/null
}

a_hook_begins_steps_and_tells_what_was_undone_or_denied() {
    held_project
    put .env secret
    local settings=$'// mine\n{"hooks": {"BeforeAgent": [{"hooks": [{"type": "command", "command": "own-hook"}]}]}}'
    put ~/.gemini/settings.json "$settings"
    prompt() { nexus-fuse exec box -- /dev/nexus-prompt <<<'{"hook_event_name": "BeforeAgent", "prompt": "'"$1"'"}'; }
    nexus-fuse run --preset gemini --no-network --detach box
    nexus-fuse exec box -- grep -qz '/dev/nexus-prompt.*own-hook' ~/.gemini/settings.json
    [ "$(prompt first)" = '{}' ]
    nexus-fuse exec box -- touch one
    [ "$(prompt second)" = '{}' ]
    nexus-fuse exec box -- sh -c 'touch two; ! cat .env && ! getent hosts denied.test'
    nexus-fuse undo --run box --step 1
    [[ ! -e one && -e two ]]
    said=$(prompt third)
    for news in '\"one\", from the step \"first\"' '\".env\": denied' denied.test '"hookEventName":"BeforeAgent"'; do
        has "$news" "$said"
    done
    [ "$(prompt 'half an emoji: \ud83d')" = '{}' ]
    has systemMessage "$(prompt '"')"
    [ "$(nexus-fuse checkpoint box --label mine)" = 1 ]
    said=$(nexus-fuse stop box 2>&1)
    lacks settings.json "$said"
    has first,second "$(step_labels)"
    holds ~/.gemini/settings.json "$settings"

    inside --preset codex <<<'grep -q nexus-prompt /etc/codex/config.toml; id -un; fails Read-only touch /etc/new'
    has 'at each prompt, by a hook' "$(nexus-fuse run --preset claude --explain)"
    has 'not at prompts' "$(nexus-fuse run --preset gemini --write ~/.gemini -- true 2>&1)"
}

a_resumed_conversation_is_told_of_undos() {
    held_project
    converse() { nexus-fuse run --preset gemini -- sh -c "/dev/nexus-prompt; ${2-}" <<<'{"session_id": "'"$1"'"}'; }
    converse first 'touch made'
    nexus-fuse undo
    [ "$(converse other)" = '{}' ]
    has made "$(converse first)"
    [ "$(converse first)" = '{}' ]
}

an_agent_that_runs_no_hook_is_reported() {
    held_project
    ln -s /bin/sh /mnt/host/gemini
    agent() { nexus-fuse run --preset gemini -- /mnt/host/gemini -c "$1" 2>&1; }
    has 'reported no prompt' "$(agent 'touch one')"
    lacks 'no prompt' "$(agent true)$(agent 'echo {} | /dev/nexus-prompt; touch two')"
}

exec_filters_what_an_agent_asks_of_its_editor() {
    held_project
    local write='{"id":1,"method":"fs/write_text_file"}' update='{"method":"session/update"}'
    mkfifo /tmp/editor
    nexus-fuse run --preset opencode --detach box
    # Neither the editor nor a process that stays behind keeps it from ending.
    exits 3 nexus-fuse exec box -- sh -c 'echo "$2"; timeout 30 head -n 1 >&2; echo "$3"; sleep 1000 & exit 3' \
        opencode acp "$write" "$update" <>/tmp/editor >/tmp/heard 2>/tmp/said
    holds /tmp/heard "$update"
    for text in '--acp is on' -32601; do has "$text" "$(cat /tmp/said)"; done
    [ -z "$(nexus-fuse exec box --acp -- echo "$write")" ]
    has "$write" "$(nexus-fuse exec box --no-acp -- echo "$write" opencode acp)"
    has acp "$(nexus-fuse exec box -- echo acp)"
    nexus-fuse stop box
}

an_agent_cannot_act_through_its_editor() {
    held_project
    local agent editor write='{"id":"w","method":"fs/write_text_file"}'
    agent=$(script <<'END'
read -r; has '"clientCapabilities":{"other":true}' "$REPLY"
read -r; has '"text":"first"' "$REPLY"
put one 1
for call in '{"id":7,"method":"fs/write_text_file"}' '[{"id":7,"method":"terminal\/create"}]' \
    '{"id":7,"method":"session/update","method":"fs/read_text_file"}' '{"id":7,"method":"_editor/save"}'; do
    echo "$call"
    read -r; has -32601 "$REPLY"; has '"id":7' "$REPLY"
done
echo 'a banner'
echo '{"id":2,"result":{}}'
read -r; lacks undone "$REPLY"
read -r; has undone "$REPLY"
put two 2
exits 1 read -r
printf '{"id":3,"result":"%0200000d"}' 1
exit 3
END
    )
    send_prompt() { echo '{"id":2,"method":"session/prompt","params":{"prompt":[{"type":"text","text":"'"$1"'"}]}}' >&"$editor"; }
    mkfifo /tmp/editor
    nexus-fuse run --preset gemini -- bash -c "$agent" bash --acp </tmp/editor >/tmp/heard 2>/tmp/said &
    running=$!
    exec {editor}>/tmp/editor
    echo '{"id":1,"method":"initialize","params":{"clientCapabilities":{"fs":{},"terminal":true,"other":true}}}' >&"$editor"
    send_prompt first
    wait_until holds /tmp/heard '{"id":2,"result":{}}'
    nexus-fuse undo --step 1
    send_prompt /help
    send_prompt second
    exec {editor}>&-
    exits 3 wait "$running" || { cat /tmp/said >&2; return 1; }
    [ "$(tail -n 1 /tmp/heard | wc -c)" = 200021 ]
    for text in '--acp is on' 'sandbox: terminal/create' 'JSON-RPC: a banner'; do has "$text" "$(cat /tmp/said)"; done
    [[ $(step_labels) == first,*second && ! -e one && -e two ]]

    # The run ends with its command, although the editor's stream stays open.
    nexus-fuse run --project . --acp -- echo "$write" <>/tmp/editor >/tmp/heard
    holds /tmp/heard ''
    said=$(nexus-fuse run --preset gemini --no-acp -- echo "$write" --acp 2>&1)
    has "$write" "$said"
    has '`undo` misses those' "$said"
    fails 'would bypass --acp' nexus-fuse run --project . --acp -- true
    exits 125 nexus-fuse run --project . --acp -- sh -c 'head -c 65M /dev/zero; true' </dev/null 2>/tmp/said
    has 'longer than 64 MiB' "$(cat /tmp/said)"
}
