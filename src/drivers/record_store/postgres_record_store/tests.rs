//! Tests of the PostgreSQL driver against a real server: conformance, schema changes, TLS and outages.

use std::cell::Cell;
use std::sync::Arc;
use std::time::{Duration, Instant};

use nexus_harness::servers::{Authority, Postgres};
use nexus_harness::tool::wait_until;
use nexus_kernel::conformance::record_store::{migrate_concurrently, run, run_durable};

use super::*;

fn open(url: &str) -> PostgresRecordStore {
    PostgresRecordStore::new(&url.parse().unwrap()).unwrap()
}

fn execute(store: &PostgresRecordStore, sql: &str) -> Result<()> {
    store.transaction(&mut |transaction| transaction.execute(sql, &[]).map(drop))
}

fn one(store: &PostgresRecordStore, sql: &str) -> Result<Value> {
    Ok(store.query(sql, &[])?.remove(0).remove(0))
}

fn await_recovery(store: &PostgresRecordStore) {
    wait_until("the store reconnects", Duration::from_secs(60), || Ok(one(store, "SELECT 1").is_ok())).unwrap();
}

#[track_caller]
fn assert_unavailable<T: std::fmt::Debug>(result: Result<T>, cause: &str) {
    let Err(Error::Unavailable(message)) = result else { panic!("{result:?}") };
    assert!(message.contains(cause) && !message.contains(Postgres::PASSWORD), "{message}");
}

#[test]
#[ignore = "needs PostgreSQL"]
fn conforms() {
    let server = Postgres::start().unwrap();
    let (admin, schemas) = (open(&server.url()), Cell::new(0));
    let empty_schema = || {
        schemas.set(schemas.get() + 1);
        execute(&admin, &format!("CREATE SCHEMA s{}", schemas.get())).unwrap();
        format!("{}?options=-csearch_path%3Ds{}", server.url(), schemas.get())
    };
    run(&|| Arc::new(open(&empty_schema())));
    let url = empty_schema();
    run_durable(&|| Arc::new(open(&url)));
    let url = empty_schema();
    migrate_concurrently(&[&open(&url), &open(&url), &open(&url)]);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn an_ignored_error_fails_the_commit() {
    let server = Postgres::start().unwrap();
    let store = open(&server.url());
    execute(&store, "CREATE TABLE t (id BIGINT PRIMARY KEY)").unwrap();
    let result = store.transaction(&mut |transaction| {
        transaction.execute("INSERT INTO t VALUES (1)", &[])?;
        assert_eq!(transaction.execute("INSERT INTO t VALUES (1)", &[]), Err(Error::Exists));
        Ok(())
    });
    assert!(matches!(&result, Err(Error::Io(text)) if text.contains("rolled back")), "{result:?}");
    assert_eq!(one(&store, "SELECT COUNT(*) FROM t"), Ok(Value::Integer(0)));
}

#[test]
#[ignore = "needs PostgreSQL"]
fn tls_verifies_what_the_mode_asks_for() {
    let (server, other) = (Postgres::start_with_tls().unwrap(), Authority::new().unwrap());
    let (root, other) = (server.authority().unwrap().certificate(), other.certificate());
    let (root, other) = (root.display(), other.display());
    let encrypted = |url: &str, parameters: &str| {
        one(&open(&format!("{url}?{parameters}")), "SELECT ssl FROM pg_stat_ssl WHERE pid = pg_backend_pid()")
    };
    let (url, yes) = (server.url(), Ok(Value::Integer(1)));
    assert_eq!(encrypted(&url, "sslmode=disable"), Ok(Value::Integer(0)));
    assert_eq!(encrypted(&url, ""), yes);
    assert_eq!(encrypted(&url, "sslmode=require&channel_binding=require"), yes);
    assert_eq!(encrypted(&url, &format!("sslmode=verify-full&sslrootcert={root}")), yes);
    for mode in ["require", "verify-ca", "verify-full"] {
        assert_unavailable(encrypted(&url, &format!("sslmode={mode}&sslrootcert={other}")), "invalid peer certificate");
    }
    // With `hostaddr`, the name is only compared with the certificate, and not looked up.
    let misnamed = url.replace("127.0.0.1", "other.invalid");
    let with_mode = |mode| encrypted(&misnamed, &format!("hostaddr=127.0.0.1&sslmode={mode}&sslrootcert={root}"));
    assert_eq!(with_mode("verify-ca"), yes);
    assert_unavailable(with_mode("verify-full"), "not valid for name");
    let unreadable = PostgresRecordStore::new(&format!("{url}?sslrootcert={root}.missing").parse().unwrap());
    assert!(unreadable.err().unwrap().to_string().contains("cannot read sslrootcert"));
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_refused_connection_says_why() {
    let server = Postgres::start().unwrap();
    assert_unavailable(one(&open(&format!("{}?sslmode=require", server.url())), "SELECT 1"), "does not support TLS");
    let wrong = server.url().replace(Postgres::PASSWORD, &format!("{}2", Postgres::PASSWORD));
    assert_unavailable(one(&open(&wrong), "SELECT 1"), "password authentication failed");
}

#[test]
#[ignore = "needs PostgreSQL"]
fn the_store_reconnects() {
    let mut server = Postgres::start().unwrap();
    let store = open(&server.url());
    execute(&store, "CREATE TABLE t (id BIGINT)").unwrap();
    // Connections that died while idle fail neither a query nor a transaction.
    server.stop().unwrap();
    server.restart().unwrap();
    assert_eq!(one(&store, "SELECT COUNT(*) FROM t"), Ok(Value::Integer(0)));
    server.kill().unwrap();
    server.restart().unwrap();
    execute(&store, "INSERT INTO t VALUES (1)").unwrap();

    let interrupted = store.transaction(&mut |transaction| {
        transaction.execute("INSERT INTO t VALUES (2)", &[])?;
        server.kill().unwrap();
        Ok(())
    });
    assert_unavailable(interrupted, "is unavailable");
    let late = open(&server.url());
    assert_unavailable(one(&late, "SELECT 1"), "refused");
    server.restart().unwrap();
    for store in [&store, &late] {
        await_recovery(store);
        assert_eq!(one(store, "SELECT COUNT(*) FROM t"), Ok(Value::Integer(1)));
    }
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_silent_server_times_out_and_later_calls_fail_at_once() {
    let server = Postgres::start().unwrap();
    let url = format!("{}?connect_timeout=1&query_timeout=1", server.url());
    let (connected, new) = (open(&url), open(&url));
    await_recovery(&connected);
    assert_unavailable(one(&connected, "SELECT pg_sleep(60)"), "query_timeout");
    await_recovery(&connected);
    server.pause().unwrap();
    for store in [&connected, &new] {
        let start = Instant::now();
        assert_unavailable(one(store, "SELECT 1"), "did not respond");
        let first = start.elapsed();
        assert_unavailable(execute(store, "CREATE TABLE t (id BIGINT)"), "did not respond");
        assert!(first < Duration::from_secs(10) && start.elapsed() < first + Duration::from_millis(900), "{first:?}");
    }
    server.resume().unwrap();
    await_recovery(&connected);
    await_recovery(&new);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn the_certificates_of_the_manual_are_accepted_and_still_verified() {
    let key = "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes";
    let self_signed = format!(
        "openssl req -x509 {key} -subj /CN=db.invalid -keyout server.key -out server.crt; cp server.crt ca.crt"
    );
    // OpenSSL 3.2 and later need to be told to write version 1.
    let version_1 = format!(
        "openssl req -x509 {key} -subj /CN=root -keyout ca.key -out ca.crt
        openssl req -x509 {key} -subj /CN=middle -keyout middle.key -out middle.crt -CA ca.crt -CAkey ca.key
        old=$(openssl req -help 2>&1 | grep -om1 -- -x509v1 || true)
        openssl req ${{old:--x509}} -config /dev/null {key} -subj /CN=db.invalid -keyout server.key -out server.crt \
            -CA middle.crt -CAkey middle.key
        openssl x509 -in server.crt -noout -text | grep 'Version: 1'; cat middle.crt >>server.crt"
    );
    for script in [self_signed, version_1] {
        let server = Postgres::start_with(Authority::from_script(&script).unwrap()).unwrap();
        let impostor = Authority::from_script(&script).unwrap();
        let connect = |host: &str, authority: &Authority, more: &str| {
            let url = server.url().replace("127.0.0.1", host);
            let root = authority.certificate();
            let url = format!("{url}?hostaddr=127.0.0.1&sslmode=verify-full&sslrootcert={}&{more}", root.display());
            one(&open(&url), "SELECT 1")
        };
        let authority = server.authority().unwrap();
        one(&open(&format!("{}?sslmode=require", server.url())), "SELECT 1").unwrap();
        connect("db.invalid", authority, "").unwrap();
        connect("db.invalid", authority, "ssl_max_protocol_version=TLSv1.2").unwrap();
        assert_unavailable(connect("other.invalid", authority, ""), "invalid peer certificate");
        assert_unavailable(connect("db.invalid", &impostor, ""), "invalid peer certificate");
    }
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_client_certificate_is_presented() {
    let mut server = Postgres::start_with_tls().unwrap();
    let (certificate, key) = server.authority().unwrap().server_files();
    let setting = format!("ALTER SYSTEM SET ssl_ca_file = '{}'", server.authority().unwrap().certificate().display());
    nexus_harness::tool::Tool::new("psql").args(["-X", &server.url(), "-c", &setting]).ok().unwrap();
    server.stop().unwrap();
    server.restart().unwrap();
    let store = open(&format!("{}?sslcert={}&sslkey={}", server.url(), certificate.display(), key.display()));
    let name = one(&store, "SELECT client_dn FROM pg_stat_ssl WHERE pid = pg_backend_pid()");
    assert_eq!(name, Ok(Value::Text("/CN=server".into())));
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_standby_is_passed_over() {
    let mut first = Postgres::start().unwrap();
    let second = Postgres::start().unwrap();
    let alone = open(&first.url());
    let both = open(&format!("{}?host=127.0.0.1,127.0.0.1&port={},{}", first.url(), first.port(), second.port()));
    let port = || one(&both, "SELECT inet_server_port()").unwrap();
    assert_eq!(port(), Value::Integer(first.port().into()));
    first.restart_as_standby(true).unwrap();
    assert_eq!(port(), Value::Integer(second.port().into()));
    assert_unavailable(one(&alone, "SELECT 1"), "standby");
    first.restart_as_standby(false).unwrap();
    await_recovery(&alone);
    execute(&alone, "CREATE TABLE t (id BIGINT)").unwrap();
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_pooler_in_transaction_mode_works_and_keeps_its_state() {
    let server = Postgres::start().unwrap();
    let pooler = server.pooler().unwrap();
    let state = || {
        let query =
            "SELECT name, setting FROM pg_settings UNION SELECT name, '' FROM pg_prepared_statements ORDER BY 1";
        nexus_harness::tool::Tool::new("psql").args(["-X", &pooler.url, "-c", query]).ok().unwrap()
    };
    let before = state();
    execute(&open(&pooler.url), "CREATE TABLE t (id BIGINT)").unwrap();
    std::thread::scope(|threads| {
        for _ in 0..3 {
            threads.spawn(|| {
                let store = open(&format!("{}?query_timeout=60", pooler.url));
                for _ in 0..20 {
                    execute(&store, "INSERT INTO t VALUES (1)").unwrap();
                    one(&store, "SELECT COUNT(*) FROM t").unwrap();
                    store.query("DELETE FROM t", &[]).unwrap_err();
                }
            });
        }
    });
    assert_eq!(one(&open(&pooler.url), "SELECT COUNT(*) FROM t"), Ok(Value::Integer(60)));
    assert_eq!(state(), before);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn commits_are_synchronous_and_unsafe_settings_are_reported() {
    let server = Postgres::start().unwrap();
    let store = open(&format!("{}?options=-csynchronous_commit%3Doff", server.url()));
    assert_eq!(one(&store, "SELECT current_setting('synchronous_commit')"), Ok(Value::Text("local".into())));
    assert!(matches!(&store.warnings()[..], [warning] if warning.contains("fsync off")));
}
