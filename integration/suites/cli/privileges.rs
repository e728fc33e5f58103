//! Privilege levels, with real tokens and another Unix user on the shared socket.

use std::fs;
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;

use nexus_control::Request;
use nexus_harness::tool::wait_until;
use nexus_services::api::Level;
use serde_json::{Value, json};

use super::sandbox::{Ended, PROGRAM, Sandbox, TIMEOUT};

/// Runs a script that must succeed, in which `n` is the program.
fn script(sandbox: &Sandbox, text: &str) -> String {
    let ended = sandbox.script(&format!("n() {{ \"$PROGRAM\" \"$@\"; }}\n{text}"));
    assert_eq!(ended.status, 0, "{ended:?}");
    ended.out
}

/// A volume at `m`, with the operator bob, who owns `team`, may read `docs` and has no right on `vault`.
fn volume() -> Sandbox {
    let sandbox = Sandbox::new();
    script(
        &sandbox,
        "n mount m --data d --shared-socket s --listen 127.0.0.1:0 --log debug
        for dir in team docs vault; do mkdir m/$dir; echo old > m/$dir/file; done
        cd m
        n user add bob --level operator --uid 65534
        n grant bob owner team
        n grant bob viewer docs
        n token create bob > ../bob.token",
    );
    sandbox
}

/// Runs a command with bob's token. It is given the mount, because other tests have theirs.
fn as_bob(sandbox: &Sandbox, line: &str) -> Ended {
    let mut command = sandbox.command(PROGRAM);
    command.env("NEXUS_TOKEN_FILE", sandbox.at("bob.token")).args(line.split(' ')).args(["--mount", "m"]);
    Ended::of(command.output().unwrap())
}

fn output(ended: Ended) -> String {
    assert_eq!(ended.status, 0, "{ended:?}");
    ended.out
}

/// Sends a request with a token, and returns the error, or an empty text.
fn refusal(sandbox: &Sandbox, token: &str, request: &Value) -> String {
    let mut stream = UnixStream::connect(sandbox.at("s")).unwrap();
    writeln!(stream, "{}", json!({ "version": 1, "request": request, "token": token.trim() })).unwrap();
    let reply: Value = serde_json::from_reader(stream).unwrap();
    reply["error"].as_str().unwrap_or_default().to_owned()
}

#[test]
#[ignore = "needs root"]
fn the_daemon_refuses_and_records_every_request_above_a_tokens_level() {
    let sandbox = volume();
    let agent = script(&sandbox, "cd m; n agent add helper --for bob --read team >&2; n token create agent:helper");
    let operator = fs::read_to_string(sandbox.at("bob.token")).unwrap();
    for line in include_str!("../../../server/control/samples.jsonl").lines() {
        let (needed, request) = (serde_json::from_str::<Request>(line).unwrap().level(), line.parse().unwrap());
        for (level, token) in [(Level::Agent, &agent), (Level::Operator, &operator)] {
            let error = refusal(&sandbox, token, &request);
            assert_eq!(error.contains("needs the level"), level < needed, "{line} as {level}: {error}");
            assert!(!error.contains("only an admin may send"), "{line} has no rule for {level}");
        }
    }
    script(
        &sandbox,
        "cd m; n user add root2 --level admin; NEXUS_TOKEN=$(n token create root2) n snapshot create vault",
    );
    let (events, log) = (script(&sandbox, "cd m; n log"), fs::read_to_string(sandbox.at("d/daemon.log")).unwrap());
    let has = |words: [&str; 3]| events.lines().any(|line| words.iter().all(|word| line.contains(word)));
    assert!(has(["bob", "denied", "store_add"]) && has(["root2", "admin", "snapshots create"]), "{events}");
    for secret in ["SECRET", agent.trim(), operator.trim()] {
        assert!(!events.contains(secret) && !log.contains(secret), "{secret}");
    }
    let status: Value = script(&sandbox, "n status m --json").parse().unwrap();
    assert_eq!(status[0]["running"]["service_metrics"]["nexus_login_failures_total"], 0, "{status}");
    assert!(refusal(&sandbox, "wrong", &json!({ "do": "status" })).starts_with("permission denied"));
    let metrics = script(&sandbox, "n metrics m");
    assert!(
        metrics.lines().any(|line| line.starts_with("nexus_login_failures_total{") && line.ends_with(" 1")),
        "{metrics}"
    );
}

#[test]
#[ignore = "needs root"]
fn an_older_client_cannot_run_an_agent_without_its_network_rules() {
    let sandbox = volume();
    let token = script(
        &sandbox,
        "cd m; n agent add offline --write team --no-network >&2; n user add root2 --level admin >&2; n token create root2",
    );
    let request =
        json!({ "do": "services", "ask": { "op": "start_run", "agent": "offline", "scope": {}, "keep_sec": 1 } });
    let error = refusal(&sandbox, &token, &request);
    assert!(error.contains("this command is older than 0.5.0"), "{error}");
}

#[test]
#[ignore = "needs root"]
fn snapshots_and_branches_are_no_way_around_a_view() {
    let sandbox = volume();
    script(
        &sandbox,
        "for dir in team docs vault; do
            n snapshot create m/$dir of-$dir
            n branch create m/$dir try-$dir
            echo new > m/$dir/file
        done
        echo added | n cp - nexus:/added --branch try-docs
        n snapshot create m of-all
        n snapshot auto m/vault --every 1h --keep 2h",
    );
    let lists = ["snapshot ls --all", "branch ls", "snapshot auto"].map(|line| output(as_bob(&sandbox, line))).concat();
    assert!(["of-team", "of-docs", "try-team"].iter().all(|name| lists.contains(name)), "{lists}");
    assert!(!lists.contains("vault") && !lists.contains("of-all"), "{lists}");
    assert!(as_bob(&sandbox, "diff of-docs").out.contains("file"));
    for line in ["diff X", "diff of-team X", "snapshot restore X", "snapshot rm X", "merge X", "branch rm X"] {
        let error = |name| {
            let ended = as_bob(&sandbox, &line.replace('X', name));
            assert!(ended.status != 0 && ended.out.is_empty() && ended.err.contains("permission denied"), "{ended:?}");
            ended.err.replace(name, "X")
        };
        ["of-vault", "try-vault", "of-all"].into_iter().for_each(|name| assert_eq!(error(name), error("missing")));
    }
    for line in [
        "snapshot create m/vault",
        "snapshot create m",
        "snapshot restore of-docs",
        "snapshot auto m/docs --every 1h --keep 2h",
        "branch rm try-docs",
        "branch create m/vault mine",
        "branch create m/team mine --at b",
        "du --cached m/vault",
        "place m/docs --fsync local",
    ] {
        as_bob(&sandbox, line).failed(1, &["permission denied"]);
    }
    as_bob(&sandbox, "merge try-docs").failed(1, &["you may not change"]);
    for line in [
        "snapshot create m/docs",
        "snapshot restore of-team",
        "merge try-team",
        "du --cached m/docs",
        "place m/team --fsync local",
    ] {
        output(as_bob(&sandbox, line));
    }
    script(&sandbox, "n mount view --data d --as bob; NEXUS_TOKEN_FILE=bob.token n snapshot create view/team");
    assert_eq!(script(&sandbox, "cat m/team/file m/docs/file m/vault/file"), "old\nnew\nnew\n");
}

#[test]
#[ignore = "needs root"]
fn an_operator_shares_only_what_it_owns_and_sees_only_its_zones() {
    let sandbox = volume();
    as_bob(&sandbox, "share m/docs").failed(1, &["permission denied"]);
    output(as_bob(&sandbox, "share m/team"));
    script(&sandbox, "n share m/vault; mkdir m/payroll; n mount other --data d -o subdir=payroll");
    output(as_bob(&sandbox, "zone invite team"));
    let shown = ["status --json", "zone ls --json", "metrics"].map(|line| output(as_bob(&sandbox, line))).concat();
    assert!(shown.contains("m/team") && !shown.contains("vault") && !shown.contains("payroll"), "{shown}");
    let token = fs::read_to_string(sandbox.at("bob.token")).unwrap();
    let invite = |name| {
        let request = json!({ "do": "zone", "ask": { "zone": "invite", "name": name, "ttl_sec": 60 } });
        refusal(&sandbox, &token, &request).replace(name, "X")
    };
    assert!(invite("vault").starts_with("permission denied") && invite("vault") == invite("missing"));
    script(&sandbox, "mkdir m/payroll/copy; n zone mount team m/payroll/copy");
    assert!(!output(as_bob(&sandbox, "status --json")).contains("payroll"));
}

#[test]
#[ignore = "needs root"]
fn another_unix_user_is_known_by_uid_on_the_shared_socket() {
    let sandbox = volume();
    assert_eq!(sandbox.at("s").metadata().unwrap().mode() & 0o777, 0o666);
    // The build directory may be closed to other users.
    script(&sandbox, "cp \"$PROGRAM\" program");
    let run = |uid: u32, variables: &str, line: &str| {
        sandbox
            .script(&format!("cd m; {variables} setpriv --reuid {uid} --regid {uid} --clear-groups ../program {line}"))
    };
    run(65534, "", "whoami").failed(1, &["another user", "NEXUS_SOCKET"]);
    assert!(output(run(65534, "NEXUS_SOCKET=../s", "whoami")).contains("bob"));
    assert!(output(run(65534, "NEXUS_SOCKET=../s", "status .")).contains("healthy"));
    output(run(65534, "NEXUS_SOCKET=../s", "snapshot create team"));
    run(65534, "NEXUS_SOCKET=../s", "gc").failed(1, &["needs the level admin"]);
    run(65534, "NEXUS_SOCKET=../s", "ls /").failed(1, &["modes do not apply"]);
    run(65534, "NEXUS_SOCKET=../none", "status .").failed(1, &["no daemon is listening", "NEXUS_SOCKET"]);
    run(65533, "NEXUS_SOCKET=../s", "status .").failed(1, &["permission denied"]);
    assert!(output(run(65533, "NEXUS_SOCKET=../s NEXUS_TOKEN=$(cat ../bob.token)", "whoami")).contains("bob"));
    // A bad token never falls back to the user id, not even to the owner's.
    run(0, "NEXUS_TOKEN=wrong", "gc").failed(1, &["permission denied"]);
    sandbox.ok(&["umount", "m"]);
    wait_until("the socket is removed", TIMEOUT, || Ok(!sandbox.at("s").exists())).unwrap();
}

#[test]
#[ignore = "needs root"]
fn the_shared_socket_is_a_setting_and_is_among_the_private_paths() {
    let sandbox = Sandbox::new();
    fs::write(sandbox.at("taken"), "text").unwrap();
    sandbox.run(&["mount", "m", "--data", "d", "--shared-socket", "taken"]).failed(1, &["taken", "is not a socket"]);
    sandbox.run(&["mount", "m", "--data", "d", "--shared-socket", "m/s"]).failed(1, &["would hide it"]);
    assert!(!sandbox.at("d").exists());
    script(
        &sandbox,
        "mkdir etc store; printf k:%064d 7 > key; chmod 600 key
        echo 'shared_socket = \"s\"' > etc/config
        n mount m --data d --config etc/config --store file://$BOX/store --store-key file:$BOX/key",
    );
    let mut stream = UnixStream::connect(sandbox.at("etc/s")).unwrap();
    writeln!(stream, "{}", json!({ "version": 1, "request": { "do": "private_paths" } })).unwrap();
    let reply: Value = serde_json::from_reader(stream).unwrap();
    for name in ["d", "etc/config", "etc/s", "key", "store"] {
        assert!(reply["reply"]["paths"].as_array().unwrap().contains(&json!(sandbox.at(name))), "no {name} in {reply}");
    }
}

#[test]
#[ignore = "needs root"]
fn the_level_for_an_archive_does_not_depend_on_how_its_path_is_written() {
    let sandbox = volume();
    script(
        &sandbox,
        "(cd m; n agent add helper --for bob --write team; n token create agent:helper > ../helper.token)
        n mount part --data d -o subdir=team; n mount closed --data d -o subdir=vault; ln -s m/team link
        export NEXUS_TOKEN_FILE=$PWD/helper.token
        for path in m/team $PWD/m/team/ m/docs/../team link part; do
            n export $path -f team.tar; tar -tf team.tar | grep -q file; n import $path -f team.tar
        done
        n --mount d export nexus:/team -f team.tar
        for path in m/vault closed; do n export $path -f vault.tar && exit 1; done
        unset NEXUS_TOKEN_FILE; n umount part; n umount closed",
    );
}
