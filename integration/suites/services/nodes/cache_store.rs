//! Cached rights and logins: a node with a cache store must answer as one without, whatever that store does.

use nexus_harness::case::Case;
use nexus_harness::failure::{Check, During, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::servers::{Postgres, Valkey, postgres_programs};
use nexus_harness::status;
use nexus_harness::tool::{Tool, wait_until};
use rustix::io::Errno;
use serde_json::Value;

use super::{CACHE_STORE, RECORD_STORE, TIMEOUT, Volume, node};
use crate::services::fixture::refuses;

/// What bob asks with his token.
const OF_BOB: [&str; 2] = ["whoami", "search team"];
/// What the owner asks about him.
const OF_OWNER: [&str; 3] = [
    "why user:bob read zone/team/file",
    "rebac check user:bob can_read file:./zone/team/file",
    "rebac list-objects user:bob can_read file",
];

pub fn cases() -> Vec<Case> {
    vec![
        Case::new("the cache store saves a second server queries", savings).long(),
        Case::new("the cache store changes no answer when it is altered, replays entries or is down", untrusted),
        Case::new("the cache store changes no answer beside a restored database", restored),
        Case::new("the cache store outlasts no token, agent, condition or rename", time_and_tree),
    ]
}

pub fn psql(server: &Postgres, statements: &str) -> Check<String> {
    let psql = Tool::new(postgres_programs()?.join("psql")).args(["-XqAt", "-v", "ON_ERROR_STOP=1", &server.url()]);
    psql.input(statements.into()).ok()
}

/// Two members with one database. Bob may read `zone/team` through two nested groups.
struct Site {
    /// The member without a cache store, whose answers are the reference.
    plain: Volume,
    cached: Volume,
    token: String,
    postgres: Postgres,
    valkey: Valkey,
}

/// Adds a member with a cache store to the zone of `first`.
fn join(lab: &Lab, first: &Volume, postgres: &Postgres, valkey: &Valkey) -> Check<Volume> {
    let new = node(lab, |mount| {
        mount.with_variable(RECORD_STORE, &postgres.url()).with_variable(CACHE_STORE, &valkey.url())
    })?;
    new.all(&[&format!("join {} zone", first.ok("zone invite zone")?.trim()), "service load search"])?;
    Ok(new)
}

fn counter(volume: &Volume, name: &str) -> Check<u64> {
    let pointer = format!("/service_metrics/nexus_cache_store_{name}_total");
    let count = status::volume(&volume.mount)?.pointer(&pointer).and_then(Value::as_u64);
    ensure!(count.is_some(), "status lacks {pointer}");
    Ok(count.unwrap_or_default())
}

/// Repeats `ask` until the cache store answers all its lookups. On a busy machine, a node may bypass that for a while.
fn until_cached(volume: &Volume, lookups: u64, mut ask: impl FnMut() -> Check) -> Check {
    wait_until("the cache store answers", TIMEOUT, || {
        let before = counter(volume, "hits")?;
        ask()?;
        Ok(counter(volume, "hits")? >= before + lookups)
    })
}

impl Site {
    fn start(lab: &Lab, postgres: Postgres) -> Check<Site> {
        let valkey = Valkey::start()?;
        let plain = node(lab, |mount| mount.with_variable(RECORD_STORE, &postgres.url()))?;
        plain.root.create(&["zone/team/file", "zone/secret/team"])?;
        plain.all(&[
            "share zone",
            "user add bob",
            "user add eve",
            "group add legal bob",
            "group add staff group:legal",
        ])?;
        plain.all(&["grant group:staff viewer zone/team", "grant eve viewer zone/secret", "index add zone"])?;
        let cached = join(lab, &plain, &postgres, &valkey)?;
        Ok(Site { token: plain.token("bob")?, plain, cached, postgres, valkey })
    }

    /// The exit status and output of a question.
    fn ask(&self, volume: &Volume, line: &str) -> Check<String> {
        let command =
            if OF_BOB.contains(&line) { volume.with_token(&self.token, line) } else { volume.command(line.split(' ')) };
        let ended = command.run()?;
        Ok(format!("{} {}", ended.code, ended.out.replace(&*volume.root.0.to_string_lossy(), "")))
    }

    /// Checks that both members give the same answers, and that those show bob's file only if he may read it.
    fn compare(&self, may_read: bool) -> Check {
        for line in OF_BOB.into_iter().chain(OF_OWNER) {
            let expected = self.ask(&self.plain, line)?;
            let found = self.ask(&self.cached, line)?;
            ensure!(found == expected, "{line}: {found:?} with the cache store, but {expected:?} without");
            let is_shown = found.starts_with('0') && found.contains("zone/team");
            ensure!(line == "whoami" || is_shown == may_read, "{line}: {found:?}");
        }
        Ok(())
    }

    /// Fills the cache store. A search looks up bob's login, and his rights twice.
    fn warm(&self, may_read: bool) -> Check {
        until_cached(&self.cached, 7, || self.compare(may_read))
    }

    /// Runs Lua on the cache store for each entry, which has a `name` and a `value`.
    fn each_entry(&self, lua: &str) -> Check {
        self.valkey.eval(&format!(
            "for _, name in ipairs(redis.call('KEYS', 'nexus:entry:*')) do local value = redis.call('GET', name); {lua} end"
        ))
    }

    fn keep_entries_for_ever(&self) -> Check {
        self.each_entry("redis.call('PERSIST', name); redis.call('RPUSH', 'old', value)")
    }

    /// Changes every entry with Lua, and checks that the node notices and answers as before.
    fn alter(&self, new_value: &str, may_read: bool) -> Check {
        let before = counter(&self.cached, "rejected")?;
        wait_until("an altered entry is rejected", TIMEOUT, || {
            self.each_entry(&format!("redis.call('SET', name, {new_value})"))?;
            self.compare(may_read).during(new_value)?;
            Ok(counter(&self.cached, "rejected")? > before)
        })
    }

    /// The number of statements about rights and logins that PostgreSQL runs for a question.
    fn queries(&self, volume: &Volume, line: &str) -> Check<u64> {
        psql(&self.postgres, "SELECT stats.pg_stat_statements_reset()")?;
        self.ask(volume, line)?;
        // Background threads read other tables, or ask whether there is any user.
        let count = r#"SELECT coalesce(sum(calls), 0) FROM stats.pg_stat_statements
            WHERE query ~ '"(tuples|models|tokens|cache_epoch)"|"users" WHERE'"#;
        Ok(psql(&self.postgres, count)?.trim().parse()?)
    }
}

fn savings(lab: &Lab) -> Check {
    let mut postgres = Postgres::start()?;
    psql(&postgres, "ALTER SYSTEM SET shared_preload_libraries = pg_stat_statements")?;
    postgres.stop()?;
    postgres.restart()?;
    psql(&postgres, "CREATE SCHEMA stats; CREATE EXTENSION pg_stat_statements SCHEMA stats")?;
    let site = Site::start(lab, postgres)?;
    let second = join(lab, &site.plain, &site.postgres, &site.valkey)?;
    site.warm(true)?;
    for line in OF_BOB.into_iter().chain(OF_OWNER) {
        let without = site.queries(&site.plain, line)?;
        wait_until(&format!("{line} takes at most half of {without} queries"), TIMEOUT, || {
            // So that the second server can find only what the first has stored.
            site.each_entry("redis.call('DEL', name)")?;
            let first = site.queries(&site.cached, line)?;
            let with = site.queries(&second, line)?;
            println!(
                "        {line}: {without} queries without a cache store; {first} on the first server, {with} on the second"
            );
            Ok(2 * with <= without)
        })?;
    }
    Ok(())
}

fn untrusted(lab: &Lab) -> Check {
    let mut site = Site::start(lab, Postgres::start()?)?;
    let view = site.cached.view("bob")?;
    site.warm(true)?;
    site.each_entry("assert(redis.call('TTL', name) > 0 and not (name .. value):find('user:'))")?;
    site.keep_entries_for_ever()?;
    site.alter("value:sub(1, 30) .. string.char((value:byte(31) + 1) % 256) .. value:sub(32)", true)?;
    site.alter("''", true)?;
    view.await_file("zone/team/file")?;

    site.cached.ok("revoke group:staff zone/team")?;
    view.hides(&["zone/team/file"])?;
    site.warm(false)?;
    // Each of the four entries from before the revocation, under every name.
    for old in 1..=4 {
        site.alter(&format!("redis.call('LINDEX', 'old', -{old})"), false)?;
    }

    site.valkey.pause()?;
    site.plain.ok("grant bob viewer zone/team")?;
    site.compare(true).during("while the cache store is silent")?;
    view.await_file("zone/team/file")?;
    site.valkey.kill()?;
    super::revoke(&site.plain, &view)?;
    site.compare(false).during("while the cache store is down")?;
    site.valkey.restart()?;
    site.warm(false)?;

    site.plain.ok(&format!("token revoke {}", site.token.split('_').nth(1).unwrap_or_default()))?;
    refuses(site.cached.with_token(&site.token, "whoami"), "revoked")?;
    let token = site.plain.token("bob")?;
    until_cached(&site.cached, 1, || site.cached.with_token(&token, "whoami").ok().map(drop))?;
    let wrong_secret = format!("nxs_{}_{:064}", token.split('_').nth(1).unwrap_or_default(), 0);
    refuses(site.cached.with_token(&wrong_secret, "whoami"), "unknown")?;
    site.postgres.stop()?;
    refuses(site.cached.with_token(&token, "whoami"), "record store")
}

fn restored(lab: &Lab) -> Check {
    let mut site = Site::start(lab, Postgres::start()?)?;
    site.plain.ok("revoke group:staff zone/team")?;
    site.warm(false)?;
    let dump = Tool::new(postgres_programs()?.join("pg_dump")).args(["--clean", &site.postgres.url()]).ok()?;
    let restore = |site: &Site, then: &str| {
        // It can deadlock with the nodes' background work.
        let script = format!("BEGIN;\n{dump}\n{then};\nCOMMIT;");
        wait_until("the dump is loaded", TIMEOUT, || Ok(psql(&site.postgres, &script).is_ok()))
    };

    // A new token does not raise the revision.
    let lost = site.plain.token("bob")?;
    until_cached(&site.cached, 1, || site.cached.with_token(&lost, "whoami").ok().map(drop))?;
    restore(&site, "")?;
    refuses(site.cached.with_token(&lost, "whoami"), "unknown")?;

    // Nor does the secret in the dump become valid again, although it has the right revision.
    let secret = "SELECT secret FROM cache_epoch";
    site.warm(false)?;
    ensure!(!dump.contains(psql(&site.postgres, secret)?.trim()), "the restored epoch is in use");

    site.plain.ok("grant bob viewer zone/team")?;
    let view = site.cached.view("bob")?;
    site.warm(true)?;
    view.await_file("zone/team/file")?;
    site.keep_entries_for_ever()?;
    // The grant's revision comes about again, as by another change on a node that knows nothing of epochs.
    restore(&site, "UPDATE public.counters SET value = value + 1 WHERE name = 'revision'")?;
    view.await_error("zone/team/file", Errno::NOENT)?;
    site.warm(false)?;

    // Restored files have the same rows and transaction ids, but need a restart.
    let before = psql(&site.postgres, secret)?;
    site.postgres.stop()?;
    site.postgres.restart()?;
    site.plain.await_success("user ls")?;
    site.cached.await_success("user ls")?;
    until_cached(&site.cached, 1, || site.ask(&site.cached, "whoami").map(drop))?;
    ensure!(psql(&site.postgres, secret)? != before, "the epoch has outlasted a restart");
    Ok(())
}

fn time_and_tree(lab: &Lab) -> Check {
    let site = Site::start(lab, Postgres::start()?)?;
    let Site { plain, cached, .. } = &site;
    site.warm(true)?;
    cached.root.rename("zone/team/file", "zone/secret/file")?;
    cached.refuses("rebac check user:bob can_read file:./zone/secret/file", "denied")?;
    cached.refuses("why user:bob read zone/secret/file", "denied")?;
    cached.root.rename("zone/secret", "zone/team/secret")?;
    cached.prints("rebac list-objects user:bob can_read file", &["zone/team/secret"])?;

    let model = plain.ok("rebac model")?.replace("define viewer: [user,", "define viewer: [user, user with when,");
    plain.root.write("model", &format!("{model}\ncondition when(open: bool) {{\n  open\n}}\n"))?;
    plain.all(&["rebac model --set model", "grant eve viewer zone/team --condition when"])?;
    let check = |open: bool| format!(r#"rebac check user:eve can_read file:./zone/team --context {{"open":{open}}}"#);
    until_cached(cached, 1, || cached.prints(&check(true), &["allowed"]))?;
    cached.refuses(&check(false), "denied")?;
    let hits = counter(cached, "hits")?;
    for _ in 0..2 {
        site.ask(cached, "why user:eve read zone/team")?;
    }
    ensure!(counter(cached, "hits")? == hits, "relations with a condition were cached");

    // A slow machine needs longer lifetimes to see both logins cached before they end.
    let mut ttl_sec = 1;
    let mut tokens = Vec::new();
    wait_until("the logins are cached", TIMEOUT, || {
        ttl_sec *= 3;
        plain.ok(&format!("agent add brief{ttl_sec} --read zone --ttl {ttl_sec}s"))?;
        tokens = vec![plain.token(&format!("agent:brief{ttl_sec}"))?, plain.token(&format!("bob --ttl {ttl_sec}s"))?];
        let hits = counter(cached, "hits")?;
        for token in tokens.iter().chain(&tokens) {
            cached.with_token(token, "whoami").run()?;
        }
        site.keep_entries_for_ever()?;
        Ok(counter(cached, "hits")? >= hits + 2)
    })?;
    for token in &tokens {
        wait_until("the login expires", TIMEOUT, || Ok(plain.with_token(token, "whoami").run()?.code != 0))?;
        refuses(cached.with_token(token, "whoami"), "expired")?;
    }
    Ok(())
}
