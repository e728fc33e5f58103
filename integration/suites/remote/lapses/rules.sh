#!/usr/bin/env bash
# Hooks, triggers and grants when people leave and folders move. It follows the prelude of the workspaces' scripts.

# lacks TEXT COMMAND...
lacks() {
    local output
    output=$("${@:2}" 2>&1) || true
    [[ $output != *"$1"* ]] || { echo "${*:2} printed: $output" >&2; return 1; }
}
# says OUTPUT TEXT...
says() {
    local text
    for text in "${@:2}"; do
        [[ $1 == *"$text"* ]] || { echo "no '$text' in: $1" >&2; return 1; }
    done
}
# metric NAME COMMAND...: the value of a metric, which that command prints.
metric() { "${@:2}" metrics | sed -n "s/^$1{.*} //p"; }
# A second server, on a volume of the case's own. Its flags are the arguments.
# shellcheck disable=SC2120 # The other script passes some.
start_spare() {
    mkdir -p mnt-spare
    nexus-fuse mount mnt-spare --data spare-data --serve "$SPARE_ADDRESS" "$@" >/dev/null
}
spare() { nexus-fuse --mount "$WORK/spare-data" "$@"; }
with_spare() { nexus-fuse --server "$SPARE_ADDRESS" --token-file "$WORK/$1" "${@:2}"; }
kill_spare() {
    local pid
    pid=$(sed -n 's/^pid //p' spare-data/LOCK)
    kill -KILL "$pid"
    umount --lazy mnt-spare
    wait_until flock --nonblock spare-data/LOCK true
}

test_departed_admin() {
    start_spare
    mkdir mnt-spare/{contracts,scans,own}
    touch mnt-spare/{contracts,scans,own}/{a,b,c}
    for name in carol olaf bob; do
        spare token create "user:$name" >"$name"
        spare grant "$name" owner "$WORK/mnt-spare"
    done
    spare user set carol --level admin
    spare user set olaf --level operator
    with_spare carol hook add keep --on pre-delete --path /contracts --deny-if true
    with_spare carol hook add scan --on pre-delete --path /scans -- true
    with_spare carol trigger add nightly --cron @daily --write /scans -- true
    with_spare carol index add /scans
    with_spare carol branch create /scans draft
    with_spare olaf hook add his --on pre-delete --path /own --deny-if true
    with_spare bob rm /scans/a

    says "$(spare user rm carol 2>&1)" "hook keep of user:carol stays in force" "hook scan does not run" \
        "refuses every operation" "trigger nightly does not run" "branch draft of user:carol remains" \
        "search indexes of user:carol remain"
    prints "hook his does not run: user:olaf has been removed" spare user rm olaf
    kill_spare
    start_spare
    spare user add carol --level admin
    refused "not permitted" with_spare bob rm /contracts/a
    refused "not permitted" with_spare bob rm /scans/b
    with_spare bob rm /own/a
    says "$(spare status)" "hook scan does not run" "hook his does not run" "trigger nightly does not run"
    lacks "hook keep" spare status
    prints "hook his does not run" spare doctor
    is "$(metric nexus_rules_lapsed spare)" 3

    refused "admin" with_spare bob hook adopt scan
    spare token create user:carol >carol
    refused "could not see its directory" with_spare carol hook adopt scan
    refused "not permitted" with_spare bob rm /scans/b
    spare hook adopt scan
    spare hook adopt his
    spare trigger rm nightly
    with_spare bob rm /scans/b
    refused "not permitted" with_spare bob rm /own/b
    lacks "does not run" spare status
    nexus-fuse umount mnt-spare
}

test_restored_folder() {
    user dan viewer app/docs
    user eve viewer app/docs
    hub agent add clerk --write "$HUB/app/docs"
    hub trigger add triage --on created --path "$HUB/app/docs/*.pdf" --agent clerk -- true
    hub hook add keep --on pre-delete --path "$HUB/app/docs/manual" --principal agent:clerk --deny-if true
    hub hook add check --on pre-create --path "$HUB/app/docs" --agent clerk -- true
    hub snapshot create "$HUB/app" nightly
    rm -r "$HUB/app/docs"
    says "$(hub snapshot restore nightly 2>&1)" "the grant of viewer on $HUB/app/docs to user:dan is back" \
        "trigger triage is in force again"
    is "$(with dan cat /app/docs/manual)" manual

    hub revoke eve "$HUB/app/docs"
    rm -r "$HUB/app/docs"
    lacks eve hub snapshot restore nightly
    is "$(with dan cat /app/docs/manual)" manual
    refused "" with eve cat /app/docs/manual

    mv "$HUB/app/docs" "$HUB/app/old"
    mkdir "$HUB/app/docs"
    says "$(hub status)" "trigger triage does not run: its path is outside the scope of agent:clerk" \
        "hook keep does not run: its path is outside"
    prints "hook check runs without seeing its files" hub status
    prints "hook check runs without seeing its files" hub hook ls
    prints "outside the scope" hub trigger ls
    # The folder still exists, so its copy gets no grants.
    hub snapshot create "$HUB/app/docs" empty
    mv "$HUB/app/old" "$HUB/other/old"
    hub snapshot restore nightly
    refused "" with dan cat /app/docs/manual
    is "$(with dan cat /other/old/manual)" manual
}

test_restored_zone() {
    hub share "$HUB/app" --store "file://$WORK/store" >/dev/null
    user dan editor app
    hub hook add keep --on pre-delete --path "$HUB/app/docs" --deny-if true
    hub trigger add triage --on closed --path "$HUB/app/src/*.pdf" -- true
    hub flush
    hub zone destroy app --yes
    prints "hook keep does not run: this node does not show its zone" hub status
    mkdir -p "$HUB/back"
    prints "hook keep is in force again" hub zone restore "file://$WORK/store" "$HUB/back"
    is "$(with dan cat /back/docs/manual)" manual
    refused "not permitted" with dan rm /back/docs/manual
    # The new zone's nested mount does not reach this mount namespace.
    with dan cp - nexus:/back/src/new.pdf <<<text
    wait_until prints succeeded hub job ls
    lacks "does not run" hub status
}

test_hanging_guard() {
    user bob editor ""
    user ann editor ""
    touch "$HUB"/app/docs/{1..12}
    hub hook add hangs --on pre-open --path "$HUB/app/docs" --timeout 2m -- sleep 119
    hub hook add passes --on pre-open --path "$HUB/other" --timeout 20s -- true
    mkdir mnt
    with bob mount mnt >/dev/null
    for number in {1..12}; do cat "mnt/app/docs/$number" 2>/dev/null & done
    # shellcheck disable=SC2317 # wait_until calls it.
    is_full() { [ "$(metric nexus_hook_calls_total hub)" = 8 ]; }
    wait_until is_full
    is "$(timeout 30 cat mnt/app/src/a)" one
    is "$(timeout 30 cat mnt/other/file)" private
    is "$(with ann cat /other/file)" private
    # The commands end with the server.
    jobs -p | xargs kill -KILL
    umount --lazy --force mnt
}

test_reused_name() {
    user bob editor app
    with bob branch create /app draft
    with bob snapshot create /app user:bob:start
    says "$(hub user rm bob 2>&1)" "branch draft of user:bob remains" "snapshot user:bob:start remains"
    user bob editor app
    refused "only its creator" with bob branch rm draft
    refused "earlier user" with bob snapshot rm user:bob:start
    refused "earlier user" with bob snapshot restore user:bob:start
    with bob branch create /app second
    with bob snapshot create /app user:bob:second
    with bob snapshot rm user:bob:second
    with bob branch rm second
}

test_related_events() {
    user bob editor app
    user ann editor other
    with bob agent add tidy --write /app
    with bob token create agent:tidy >tidy
    with tidy rm /app/docs/manual
    hub user rm bob
    # Another user's agent gets the name.
    with ann agent add tidy --write /other
    with ann token create agent:tidy >tidy
    with tidy rm /other/file
    mv "$HUB/app" "$HUB/moved"

    is "$(hub log --user bob --op unlink 2>said)" ""
    prints "--related includes that" cat said
    prints docs/manual hub log --user bob --op unlink --related
    lacks other/file hub log --user bob --op unlink --related
    lacks docs/manual hub log --user ann --op unlink --related
    lacks moved hub log --path "$HUB/app/src/a" --json
    says "$(hub log --path "$HUB/app/src/a" --related)" "$HUB/moved" 'user="bob"'
    lacks 'user="ann"' hub log --path "$HUB/app/src/a" --related
    lacks grant with ann log --path /other --related
}
