#!/usr/bin/env bash
# shellcheck disable=SC2016,SC2154 # Quoted words are expanded later, and cases.sh sets the variables.
# The cases about --secret, --mask and --allow-push. They run as those of network.sh do, against keyed_peers.py.

api_secret=KEY@api.example.test
git_secret=TOKEN@git.example.test

dummy_key() { echo "dummy real key $1" | tr ' ' -; }
has_no_key() { lacks / "$(grep -rlsa -D skip 'dummy-[r]eal-key' "$@" || true)"; }
call() { get --no-buffer --max-time 60 -H "Authorization: Bearer $KEY" "https://api.example.test$1" "${@:2}"; }
answers() { has "$1" "$(call "${@:2}" 2>&1)"; }
keyed_script() { online_script < <(declare -f has_no_key call answers && cat); }
keyed() { said=$(nexus-fuse run "$@" -- bash -c "$(keyed_script)" 2>&1) || { echo "$said" >&2; return 1; }; }
keyed_exec() { nexus-fuse exec box -- bash -c "$(keyed_script)"; }
keyed_job() { online_job "$@" < <(declare -f has_no_key call answers && cat); }
run_refuses() { fails "$1" nexus-fuse run --project . "${@:2}" -- true; }
branches_at_forge() { (cd /mnt/peers/git/me && find . -path '*/refs/*' -type f ! -name main | sort | paste -sd ' '); }

# Enters a repository, in the volume if there is one.
enter_keyed_project() {
    require_own_network
    if [ -d "$app" ]; then cd "$app" || return; else mkdir ~/app && cd ~/app || return; fi
    git init -q -b main --template=
    git config user.name A
    git config user.email a@example.test
    git remote add origin git@git.example.test:me/app.git
}

tracked_secrets_are_used_but_never_seen() {
    enter_keyed_project
    KEY=$(dummy_key 1) COPY="Bearer $(dummy_key 1)" keyed --preset shell --env KEY --env COPY \
        --secret $api_secret,wrong.name.example.test --allow-host '*.example.test' <<'END'
answers 'key 1' '/v1/a%2fb?query=private'
has 'key 1' "$(get -H "x-api-key: $KEY" https://api.example.test)"
has 'Fastly-Key: ****' "$(call /echo -H "Fastly-Key: $KEY")"
has 'key 1key 1key 1' "$(get -u "me:$KEY" https://api.example.test/{close,a,b})"
has 'no key' "$(get https://api.example.test)"
has 'no key' "$(get -H "x-api-key: $KEY" https://other.example.test)"
has 'CN=peers' "$(get -v https://other.example.test 2>&1)"

call /echo -i --compressed -d "body=$KEY" -b session=other >echoed
has 'X-Echo: Bearer ****' "$(cat echoed)"
has "body=$KEY" "$(cat echoed)"
lacks session "$(cat echoed)"
has '********' "$(get -u "me:$KEY" https://api.example.test/echo)"
call /stream | { read -r && call /acknowledge && cat; } >streamed
has 'second ****' "$(cat streamed)"
fails 'curl: (' call /cut
answers 'cannot be redacted' /gzip

answers 'not the stand-in' /refused -H 'x-api-key: somebody-elses'
has 'not the stand-in' "$(get -u "$(printf %040d 1):$KEY" https://api.example.test/refused)"
has 'key 1' "$(get -u "$(printf %040d 1)@example.test:$KEY" https://api.example.test)"
answers 'only in an authentication header' "/refused?k=$KEY"
answers 'another host' /refused -H 'Host: other.example.test'
answers 'method is not allowed' /refused -X TRACE
answers 'no WebSocket' /refused -H 'Upgrade: websocket'
fails 'curl: (' get http://api.example.test/refused
has 'invalid peer certificate' "$(get -H "x-api-key: $KEY" https://wrong.name.example.test/refused)"

[ "$COPY" = "Bearer $KEY" ]
has_no_key /proc/[0-9]*/{environ,cmdline} /proc/1/{environ,mem} /mnt/{home,host} /tmp /run /dev/shm /etc/ssl
fails '' cat /proc/1/maps
END
    lacks refused "$(cat /mnt/peers/requests)"
    has 'denied api.example.test:443: TRACE /refused' "$said"
    has 'only https://api.example.test is allowed' "$said"
    has 'GET https://api.example.test/v1/a%2fb with KEY' "$(nexus-fuse log --op request)"
    nexus-fuse log --json >/tmp/events
    lacks query= "$(cat /tmp/events)"
    echo "$said" >/tmp/said
    has_no_key ~ /tmp

    KEY=$(dummy_key 1) HTTPS_PROXY=http://203.0.113.1:3128 keyed --project . --secret $api_secret <<<'answers "key 1" /'
    has 'CONNECT api.example.test:443' "$(cat /mnt/peers/tunnels)"
}

# Prints where the processes are that have a key in their memory: inside a sandbox, or outside.
holders_of_keys() {
    python3 - <<'END'
import contextlib, glob, os
places = set()
for process in glob.glob("/proc/[0-9]*"):
    with contextlib.suppress(FileNotFoundError, ProcessLookupError), open(f"{process}/mem", "rb", 0) as memory:
        is_inside = not os.path.samefile(f"{process}/ns/pid", "/proc/self/ns/pid")
        if not is_inside and b"--detach" not in open(f"{process}/cmdline", "rb").read():
            continue
        for area, access, *_ in map(str.split, open(f"{process}/maps")):
            start, end = (int(address, 16) for address in area.split("-"))
            if "w" in access and b"dummy-real-key" in os.pread(memory.fileno(), end - start, start):
                places.add("inside" if is_inside else "outside")
print(*sorted(places))
END
}

# Only root can read the memory of a sandbox's init.
secrets_are_in_the_memory_of_no_process_inside() {
    enter_keyed_project
    put ~/.keys/api "$(dummy_key 2)"
    KEY=$(dummy_key 1) nexus-fuse run --project . --secret $api_secret --secret "$git_secret=file:$HOME/.keys/api" --detach box
    keyed_exec <<<'answers "key 1" /'

    mkdir ~/jobs
    NEXUS_SECRET_KEY=$(dummy_key 1) nexus-fuse mount --data ~/jobs.data ~/jobs
    (cd ~/jobs && nexus-fuse job submit --write . -- sleep 600)
    wait_until pgrep -xf 'sleep 600'
    has '(outside)' "($(holders_of_keys))"
    nexus-fuse job cancel --mount ~/jobs 1
    wait_until nexus-fuse umount ~/jobs
    nexus-fuse stop box
    has input "$(KEY=$(dummy_key 1) nexus-fuse run --project . --secret $api_secret -- cat <<<input)"
}

python_streams_with_a_secret() {
    KEY=$(dummy_key 1) nexus-fuse run --project . --secret $api_secret -- "$1" - <<'END'
import os, ssl, urllib.request as web
context = ssl.create_default_context()
context.verify_flags |= ssl.VERIFY_X509_STRICT
def call(path):
    return web.urlopen(web.Request("https://api.example.test" + path, headers={"X-Api-Key": os.environ["KEY"]}), context=context)
events = call("/stream")
assert events.readline() == b"first\n"
call("/acknowledge")
assert events.read().startswith(b"second ****")
END
}

tracked_secrets_work_in_python313() {
    enter_keyed_project
    has 3.13 "$(/mnt/python313/bin/python3 --version)"
    python_streams_with_a_secret /mnt/python313/bin/python3
}

tracked_secrets_work_in_python_node_and_their_installers() {
    enter_keyed_project
    python_streams_with_a_secret python3
    echo '//registry.example.test/:_authToken=${KEY}' >.npmrc
    cp /mnt/peers/tls.pem ~/company.pem
    echo "cafile=$HOME/company.pem" >~/.npmrc
    KEY=$(dummy_key 1) keyed --preset shell --secret $api_secret,registry.example.test <<'END'
has 'second ****' "$(node --input-type=module -e '
    const call = (path) => fetch("https://api.example.test" + path, { headers: { "x-api-key": process.env.KEY } });
    for await (const part of (await call("/stream")).body) {
        process.stdout.write(part);
        await call("/acknowledge");
    }')"
echo {} >package.json
npm install --no-audit --no-update-notifier --registry https://registry.example.test/npm/ @scope/tiny
has 'from npm' "$(cat node_modules/@scope/tiny/index.js)"
python3 -m pip install --isolated --disable-pip-version-check --target lib -i "https://me:$KEY@registry.example.test/simple" tiny
has 'from pip' "$(cat lib/tiny.py)"
END
}

tracked_secrets_work_in_java_and_maven() {
    enter_keyed_project
    cat >Call.java <<'END'
class Call {
    public static void main(String[] urls) throws Exception {
        var connection = java.net.URI.create(urls[0]).toURL().openConnection();
        connection.setRequestProperty("X-Api-Key", System.getenv("KEY"));
        connection.getInputStream().transferTo(System.out);
    }
}
END
    put pom.xml '<project><modelVersion>4.0.0</modelVersion><artifactId>app</artifactId>
        <parent><groupId>test</groupId><artifactId>parent</artifactId><version>1</version></parent></project>'
    put settings.xml '<settings><localRepository>/tmp/packages</localRepository>
        <mirrors><mirror><id>own</id><mirrorOf>*</mirrorOf><url>https://api.example.test/maven</url></mirror></mirrors>
        <servers><server><id>own</id><username>me</username><password>${env.KEY}</password></server></servers></settings>'
    KEY=$(dummy_key 1) keyed --project . --secret $api_secret --allow-host other.example.test <<'END'
export PATH=$PATH:/mnt/maven/bin JAVA_HOME=/mnt/maven/lib/jvm
has 'key 1' "$($JAVA_HOME/bin/java -Djavax.net.ssl.trustStorePassword=changeit Call.java https://api.example.test)"
fails 'response code: 401' $JAVA_HOME/bin/java Call.java https://other.example.test
/mnt/maven/bin/mvn --batch-mode --lax-checksums --settings settings.xml validate
END
}

tracked_secrets_work_in_git_lfs_and_gh() {
    enter_keyed_project
    export PATH=/mnt/gh/bin:$PATH
    local -x TOKEN
    TOKEN=$(dummy_key 1)
    local flags=(--preset shell --secret "$git_secret" --secret "GH_ENTERPRISE_$git_secret=env:TOKEN" --allow-push 'agent/*'
        --env GH_HOST=git.example.test)
    git lfs install
    git lfs track '*.png'
    echo picture >old.png
    git add .
    git commit -qm first
    keyed "${flags[@]}" <<'END'
git push origin HEAD:agent/a
git clone -b agent/a https://git.example.test/me/app.git /tmp/copy
holds /tmp/copy/old.png picture
echo other >new.png
git add new.png
git commit -m second
fails 'uploads no new file to Git LFS' git push origin HEAD:agent/b

gh pr create --base main --head agent/a --title a --body b --label bug --assignee ann --reviewer bob
gh api repos/me/app/issues/7/labels -f 'labels[]=bug'
fails 'that this run has opened' gh api repos/me/app/issues/6/labels -f 'labels[]=bug'
END
    [ "$(branches_at_forge)" = ./app.git/refs/heads/agent/a ]
    for name in BUG ann bob; do has "[\"$name\"]" "$(cat /mnt/peers/edits)"; done
    keyed "${flags[@]}" <<'END'
fails 'that this run has opened' gh api graphql -f 'input[pullRequestId]=NEW' \
    -f query='mutation($input: RequestReviewsInput!) { requestReviews(input: $input) { clientMutationId } }'
END
}

tracked_secrets_let_git_fetch_and_push_only_what_is_allowed() {
    enter_keyed_project
    local -x TOKEN
    TOKEN=$(dummy_key 1)
    keyed --preset shell --secret $git_secret --allow-host '*.example.test' <<'END'
fails 'curl: (' get --insecure https://ssh.git.example.test
for name in app other; do
    oid=$(echo picture | sha256sum | cut -c -64)
    batch=$(get -u "me:$TOKEN" -H 'Content-Type: application/vnd.git-lfs+json' \
        -d '{"operation": "download", "objects": [{"oid": "'"$oid"'"}]}' https://git.example.test/me/$name.git/info/lfs/objects/batch)
    lacks issued "$batch"
    login=$(grep -o 'Authorization":"[^"]*' <<<"$batch" | tr -d '"')
    has picture "$(get -H "$login" "https://git.example.test/lfs/$oid")"
    has 'not the stand-in' "$(get -H "$login" https://git.example.test/lfs/other)"
done
git pull origin main
git clone --depth 1 https://git.example.test/me/other.git /tmp/other
fails 'a push needs --allow-push' git push origin HEAD:agent/a
END
    lacks receive-pack "$(cat /mnt/peers/requests)"
    keyed --project . --secret $git_secret --allow-push 'agent/*' <<'END'
# Beyond 1 MiB, git sends a probe and then chunks.
head -c 1500000 /dev/urandom >large
git add large
git commit -m large
fails 'refs/heads/main is not a branch that matches' git push origin HEAD:agent/both HEAD:main
git push origin HEAD:agent/a
fails 'does not allow deleting' git push origin :agent/a
fails 'not a branch that matches' git push origin HEAD:refs/tags/agent/a
fails 'push options' git push -o merge_request.auto_merge origin HEAD:agent/b
fails "only to the project's remote" git push git@git.example.test:me/other.git HEAD:agent/a
fails '' git remote set-url origin git@git.example.test:me/other.git

forge() { has "$1" "$(get -H "Authorization: token $TOKEN" "https://git.example.test/api/$2" "${@:3}")"; }
forge 'key 1' v3/repos/me/app/issues
forge 'key 1' v3/repos/me/app/pulls --json {}
forge 'key 1' graphql --json '{"query": "mutation { createPullRequest(input: {}) { id } }"}'
forge 'only for reads' graphql --json '{"query": "mutation { updateRef(input: {}) { id } }"}'
forge 'only for reads' v3/repos/me/app/git/refs/heads/main -X DELETE
forge 'cannot tell' graphql --json '{"id": "stored"}'
END
    [ "$(branches_at_forge)" = ./app.git/refs/heads/agent/a ]
    holds /mnt/peers/git/me/app.git/refs/heads/agent/a "$(git rev-parse HEAD)"
    holds /mnt/peers/git/me/app.git/refs/heads/main "$(git rev-parse HEAD~)"
    run_refuses 'give --secret NAME@git.example.test' --allow-push main
    git remote set-url origin https://git.example.test/me/app.git
    git config url.git@git.example.test:.pushInsteadOf https://git.example.test/
    keyed --project . --secret $git_secret --allow-push 'agent/*' <<<'git push origin HEAD:agent/b'
    keyed --project . --secret $git_secret <<<'is_refused tcp git.example.test 22; fails "" git remote set-url origin /elsewhere'
    has 'git.example.test:22: it has a secret' "$said"
    git remote remove origin
    local list=(-- git ls-remote https://git.example.test/me/app.git)
    fails "Start the secret's name with GIT_" nexus-fuse run --project . --secret $git_secret "${list[@]}"
    nexus-fuse run --project . --secret GIT_$git_secret=env:TOKEN "${list[@]}"
    echo damaged >.git/HEAD
    run_refuses 'git cannot read the repository' --secret $git_secret
}

tracked_secrets_follow_their_sources_and_refuse_exposed_ones() {
    enter_keyed_project
    dummy_key 1 >~/key
    keyed --preset shell --secret "$api_secret=file:~/key" <<<'answers "key 1" /; has_no_key ~'
    HOOK="--require $PWD/hook.js" run_refuses 'its command failed' --secret "$api_secret=command:printenv HOOK"
    HOOK="/bin/sh '$PWD/hook'" run_refuses 'its command failed' --secret "$api_secret=command:printenv HOOK"
    install /bin/echo tool
    ln -s "$PWD/tool" ~/linked-tool
    PATH=~:$PATH run_refuses 'which the run can change' --secret "$api_secret=command:true; linked-tool 12345678"
    ln ~/key second-name
    run_refuses 'another hard link' --secret "$api_secret=file:~/key"
    rm second-name
    dummy_key 0 >~/output
    nexus-fuse run --project . --detach box --secret "$api_secret=file:~/key" --secret 'OTHER@api.example.test=command:cat ~/output'
    keyed_exec <<<'answers "key 1" /; KEY=$OTHER answers "no key" /'
    printf '\xef\xbb\xbf%s\r\n' "$(dummy_key 2)" >~/new
    mv ~/new ~/key
    dummy_key 3 >~/output
    keyed_exec <<<'answers "key 2" /; KEY=$OTHER wait_until answers "key 3" /; has_no_key ~'
    rm ~/key
    keyed_exec <<<'answers "cannot read the secret KEY" /'
    nexus-fuse stop box

    dummy_key 1 >/mnt/host/key
    ln -s ~/output link
    run_refuses 'could read /mnt/host/key' --secret $api_secret=file:/mnt/host/key
    run_refuses 'could read /mnt/host/key' --secret "$api_secret=command:cat /mnt/host/key" --hide /mnt/host/key
    keyed --project . --secret $api_secret=file:/mnt/host/key --hide /mnt/host <<<'answers "key 1" /; has_no_key /mnt/alias'
    run_refuses 'could change where' --secret $api_secret=file:link
    run_refuses 'which the run can change' --secret "$api_secret=command:sh $PWD/get-key"
    run_refuses 'its command failed' --secret $api_secret=command:false
    run_refuses 'head -n 1' --secret "$api_secret=command:seq 2"
    run_refuses 'KEY is not set' --secret $api_secret
    run_refuses 'never its value' --secret "$api_secret=$(dummy_key 1)"
    run_refuses 'never its value' --secret "dummy_$(printf %036d 1)"
    run_refuses 'never its value' --secret "$api_secret=env:dummy_$(printf %036d 1)"
    run_refuses 'one HTTPS server' --secret 'KEY@*.example.test'
    local -x KEY ANTHROPIC_BASE_URL=
    KEY=$(dummy_key 1)
    run_refuses 'write KEY@HOST' --secret KEY
    run_refuses 'works through network rules' --secret $api_secret --open-network
    fails 'arguments have the value' nexus-fuse run --project . --secret $api_secret -- echo "$KEY"
    run_refuses 'in the variable LOGIN' --secret $api_secret --env "LOGIN=$(base64 <<<"me:$KEY")"
    cp /mnt/peers/tls.pem ca.pem
    SSL_CERT_FILE=ca.pem run_refuses 'could add a trusted authority' --secret $api_secret
    run_refuses 'could add a trusted authority' --secret $api_secret --env "NODE_EXTRA_CA_CERTS=$PWD/ca.pem"

    local claude=(nexus-fuse run --preset claude --secret ANTHROPIC_API_KEY=env:KEY)
    has 'ANTHROPIC_API_KEY at api.anthropic.com' "$("${claude[@]}" --explain)"
    ANTHROPIC_BASE_URL=https://api.example.test:8443/v1
    has 'ANTHROPIC_API_KEY at api.example.test:8443' "$("${claude[@]}" --explain)"
    put ~/.claude.json "{\"primaryApiKey\": \"$KEY\"}"
    fails "value of a secret in $HOME/.claude.json" "${claude[@]}" -- true
    put ~/.claude/settings.json '{"env": '
    fails 'write ANTHROPIC_API_KEY@HOST' "${claude[@]}" --explain
    put ~/.codex/config.toml 'model_providers.own.base_url = "https://api.example.test"'
    fails 'write OPENAI_API_KEY@HOST' nexus-fuse run --preset codex --secret OPENAI_API_KEY=env:KEY --explain
    has 'GH_TOKEN at' "$(nexus-fuse run --preset codex --secret GH_TOKEN=env:KEY --explain)"
}

tracked_secrets_stay_out_of_logins_and_labels() {
    enter_keyed_project
    dummy_key 1 >~/key
    put ~/.first '{"key": "own"}'
    put ~/.second '{"key": "own"}'
    put ~/.config/nexus/presets/two.toml $'extends = "shell"\nkeep = ["~/.first", "~/.second"]'
    local flags=(--preset two --secret "$api_secret=file:~/key")
    keyed "${flags[@]}" <<<'echo "{\"key\": \"$KEY\"}" >~/.first'
    has own "$(cat ~/.first)"
    has 'has a stand-in, so it was not saved' "$said"

    nexus-fuse run --detach box "${flags[@]}"
    dummy_key 2 >~/key
    put ~/.first "{\"key\": \"$(dummy_key 2)\"}"
    # After two renewals of the second file, Nexus has looked at the first.
    for round in one two; do
        put ~/.second "{\"key\": \"$round\"}"
        keyed_exec <<<"wait_until grep $round ~/.second"
    done
    keyed_exec <<<'has_no_key ~'
    dummy_key 1 | nexus-fuse exec box -- sh -c 'nexus-fuse checkpoint --label "use $(cat)" && touch new'
    has 'use ****' "$(nexus-fuse timeline)"
    has 'it has the value of a secret' "$(nexus-fuse stop box 2>&1)"
}

tracked_masking_starts_no_program_of_the_repository() {
    enter_keyed_project
    put dir/file text
    git add dir
    git commit -qm first
    git sparse-checkout set --sparse-index other
    rm -f ".git/objects/$(git rev-parse HEAD:dir | sed 's|..|&/|')"
    git remote set-url origin "$PWD"
    git config remote.origin.promisor true
    git config remote.origin.uploadpack 'touch /tmp/started; false'
    put .env PORT=1
    nexus-fuse run --project . --mask .env --explain || true
    [ ! -e /tmp/started ]
    git ls-files || true
    [ -e /tmp/started ]
    echo damaged >.git/index
    run_refuses 'git cannot read the repository' --mask .env
}

secrets_in_the_project_are_masked_or_hidden() {
    enter_keyed_project
    printf '# was %s\nexport KEY="%s"\nPORT=3000\nDATABASE=%s\n' "$(dummy_key 0)" "$(dummy_key 1)" "$(dummy_key 9)" >.env
    put keys/other "$(dummy_key 5)"
    local flags=(--mask .env --unmask 'PORT,PUBLIC_*' --secret "$api_secret" --secret OTHER@api.example.test=file:keys/other)
    nexus-fuse run --project . --detach box "${flags[@]}"
    keyed_exec <<<'unset KEY; . ./.env; [ "$PORT" = 3000 ]; has stand-in "$DATABASE"; answers "key 1" /; has_no_key .'
    sed -i.bak 's/key-1/key-2/; s/3000/4000/' .env
    keyed_exec <<<'wait_until grep 4000 .env; answers "key 2" /; has_no_key .'
    echo "PUBLIC_KEY=$(dummy_key 2)" >>.env
    keyed_exec <<<'wait_until grep PUBLIC_KEY .env; has_no_key .'
    sed -i /PUBLIC_KEY/d .env
    fails 'the source of a secret' nexus-fuse allow box --lift .env
    fails 'the source of a secret' nexus-fuse allow box --lift keys/other
    nexus-fuse stop box

    cp .env /tmp/original
    keyed --preset shell "${flags[@]}" <<'END'
mv .env moved
has stand-in "$(cat moved)"
echo KEY=somebody-elses >.env
fails '' put keys/other somebody-elses
fails '' mv keys elsewhere
answers 'key 2' /
KEY=$OTHER answers 'key 5' /
has_no_key .
END
    lacks 'apply with' "$said"
    has 'accept --run 2 --discard' "$said"
    DATABASE=$(dummy_key 9) keyed --preset shell --mask .env --env DATABASE <<<'grep PORT .env'
    lacks denied "$said"
    lacks 'was hidden from' "$said"
    has 'a run has changed its masked' "$said"
    has 'DATABASE is masked, but' "$said"
    nexus-fuse diff --run 2 >/tmp/shown
    nexus-fuse log --json >>/tmp/shown
    has_no_key /tmp/shown ~/.local ~/.cache
    nexus-fuse accept --force || true
    cmp .env /tmp/original

    run_refuses 'would show the value of the secret KEY' "${flags[@]}" --unmask 'K*'
    KEY=$(dummy_key 9) run_refuses 'in DATABASE, which --unmask shows' "${flags[@]}" --unmask DATABASE
    nexus-fuse run --preset shell --detach lifted "${flags[@]}"
    nexus-fuse allow lifted --lift '**/.env'
    lacks real "$(nexus-fuse exec lifted -- cat .env)"
    nexus-fuse stop lifted
    run_refuses 'shows it' --preset shell --mask .env --lift .env
    run_refuses 'line 1 is not of the form' --mask keys/other
    for text in $'A=a\nbC==' $'A=a\\\nb=' "$(printf 'A=%076d\nbCd=' 1)"; do
        put wrapped "$text"
        keyed --project . --mask wrapped <<<'[ "$(cut -d = -f 1 wrapped)" = A ]'
        has 'could be part of a value: 2' "$said"
    done
    printf '%s\n' "2FA_KEY=$(dummy_key 1)" "$(dummy_key 2)" PORT=80 SITE=http://localhost 'KEY="unclosed' >odd
    keyed --project . --mask odd --secret 2FA_$api_secret <<<'KEY=$(sed -n s/2FA_KEY=//p odd) answers "key 1" /; has_no_key odd'
    has '--unmask PORT,SITE' "$said"
    lacks real "$said"
    run_refuses 'line 5 is unclear' --mask odd --secret $api_secret
    put joined 'PORT=1 A=private'
    has PORT=nexus-stand-in "$(nexus-fuse run --project . --mask joined --unmask PORT -- cat joined)"
    run_refuses 'outside the project' --mask /tmp/original
    git add .env
    run_refuses 'git tracks it' --mask .env
}

secrets_work_in_jobs_on_workers_and_in_remote_runs() {
    enter_keyed_project
    git commit -q --allow-empty -m first
    printf 'KEY=%s\nPORT=3000\n' "$(dummy_key 1)" >.env
    local flags=(--secret "$api_secret" --secret "$git_secret" --allow-push 'agent/*' --mask .env --unmask PORT)
    local work='answers "key 1" "/$WHO"; has_no_key . ~ /proc/self/environ
        case $WHO in job | worker) [ "$PORT" = 3000 ] ;; *) has PORT=3000 "$(cat .env)"; has KEY= "$(cat .env)" ;; esac
        git push origin "HEAD:agent/$WHO"; fails "not a branch that matches" git push origin HEAD:other'
    fails 'does not have the secret KEY' keyed_job "${flags[@]}" <<<true
    fails 'from its daemon or worker' nexus-fuse job submit --secret $api_secret=command:true -- true
    KEY=$(dummy_key 1) fails 'record would have' nexus-fuse job submit --secret $api_secret -- echo "$(dummy_key 1)"
    put ~/job.sh "#!/bin/sh"$'\n'"echo $(dummy_key 1)"
    fails 'record would have' nexus-fuse job submit "${flags[@]}" -- sh ~/job.sh
    put ~/.config/nexus/secrets/KEY "$(dummy_key 1)"
    put ~/.config/nexus/secrets/TOKEN "$(dummy_key 1)"
    keyed_job "${flags[@]}" --env WHO=job <<<"$work"
    keyed_job --secret $git_secret <<<'fails "" git remote set-url origin /elsewhere'
    fails "in the job's variable" keyed_job --secret $api_secret --env "COPY=$(dummy_key 1)" <<<true
    dummy_key 1 >notes
    put context.toml $'[[source]]\nname = "notes"\nfiles = ["notes"]'
    fails 'secret in /run/nexus/context' keyed_job --secret $api_secret --context context.toml <<<true
    run_refuses 'secret in /run/nexus/context' --secret $api_secret --mask .env --context context.toml
    rm notes
    fails 'encoded rules' nexus-fuse job submit --wait -- '{containment {}' true
    nexus-fuse agent add narrow --write . --allow-host other.example.test
    run_refuses "the agent's network rules deny it" --agent narrow --secret $api_secret --mask .env

    cd / || return
    start_worker
    nexus-fuse grant user:operator editor "$app"
    local server=(--server 127.0.0.1:7421 --token-file ~/worker.token) who
    keyed_job "${server[@]}" --write /app "${flags[@]}" --env WHO=worker <<<"$work"
    TOKEN=$(dummy_key 1) keyed "${server[@]}" --project /work/app "${flags[@]}" --env WHO=remote <<<"$work"
    nexus-fuse run "${server[@]}" --project /work/app --detach far --mask .env
    fails 'it is masked' nexus-fuse allow "${server[@]}" far --lift /app/.env
    nexus-fuse stop far
    nexus-fuse branch create "$app" try
    TOKEN=$(dummy_key 1) keyed "${server[@]}" --branch try "${flags[@]}" --env WHO=workspace <<<"$work"
    for who in job worker remote workspace; do
        has "agent/$who" "$(branches_at_forge)"
        has "GET https://api.example.test/$who with KEY" "$(nexus-fuse log --mount /mnt/nexus --op request)"
    done
    nexus-fuse job show 2 --json >/tmp/record
    has_no_key /tmp

    nexus-fuse user add bob --level operator --uid "$UID"
    nexus-fuse grant user:bob editor "$app"
    (umask 077 && nexus-fuse token create user:bob >~/bob.token)
    fails 'only the jobs of an admin' keyed_job --server 127.0.0.1:7421 --token-file ~/bob.token --write /app --secret $api_secret <<<true
    stop_worker
}
