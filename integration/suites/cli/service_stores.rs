//! The settings for the services' stores: their precedence, and that their passwords stay private.

use std::fs;

use super::sandbox::Sandbox;

const SECRET: &str = "hush";

#[test]
#[ignore = "needs root"]
fn passwords_reach_the_daemon_only_through_its_environment() {
    let sandbox = Sandbox::new();
    // Sockets that do not exist: a mount does not need its servers.
    let records = format!("postgres://me:{SECRET}@/nexus?host={}", sandbox.path().display());
    let cache = format!("unix://{}?pass={SECRET}", sandbox.at("socket").display());
    fs::write(sandbox.at("config"), format!("record_store = '{records}'\ncache_store = 'memory'")).unwrap();
    let mounted = sandbox.ok(&["mount", "m", "--data", "d", "--config", "config", "--cache-store", &cache]);
    let pid = sandbox.pid("d").unwrap().as_raw_nonzero();
    let of_daemon =
        |name: &str| String::from_utf8_lossy(&fs::read(format!("/proc/{pid}/{name}")).unwrap()).into_owned();
    for variable in [format!("NEXUS_RECORD_STORE={records}\0"), format!("NEXUS_CACHE_STORE={cache}\0")] {
        assert!(of_daemon("environ").contains(&variable), "{variable}");
    }
    let log = fs::read_to_string(sandbox.at("d/daemon.log")).unwrap();
    for shown in [mounted, of_daemon("cmdline"), sandbox.ok(&["status", "m", "--json"]), log] {
        assert!(!shown.contains(SECRET), "{shown}");
    }
    sandbox.ok(&["umount", "m"]);
}

#[test]
#[ignore = "needs root"]
fn a_bad_url_fails_the_mount_without_showing_its_password() {
    let sandbox = Sandbox::new();
    let records = format!("postgres://me:{SECRET}@/nexus?host={}", sandbox.path().display());
    for (flag, url, status, cause) in [
        ("--record-store", format!("{records}&sslmode=on"), 2, "unsupported sslmode"),
        ("--cache-store", records.clone(), 2, "invalid cache store"),
        ("--record-store", format!("{records}&sslrootcert=missing"), 1, "cannot read sslrootcert"),
    ] {
        let ended = sandbox.run(&["mount", "m", "--data", "d", flag, &url]);
        ended.failed(status, &[cause]);
        assert!(!ended.err.contains(SECRET) && !sandbox.is_mounted("m"), "{ended:?}");
    }
}
