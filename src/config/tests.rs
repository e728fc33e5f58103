//! Tests of the precedence of sources, and of the errors for invalid values.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use nexus_kernel::model::FsyncLevel;
use proptest::prelude::*;

use super::settings::MAX_FILE_BYTES;
use super::*;

fn root() -> Environment {
    Environment { root: true, ..Environment::default() }
}

fn file(text: &str) -> (tempfile::TempDir, PathBuf) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("config.toml");
    std::fs::write(&path, text).unwrap();
    (dir, path)
}

#[test]
fn flags_override_the_file_and_the_file_overrides_the_environment() {
    let environment = Settings::from_environment(|name| match name {
        "NEXUS_METASTORE" | "NEXUS_OBJECT_STORE" => Some("memory".into()),
        "NEXUS_MEMORY" => Some("64M".into()),
        "NEXUS_OPTIONS" => Some("ro".into()),
        "NEXUS_LOG" => Some(OsString::new()),
        _ => None,
    })
    .unwrap();
    let (_dir, path) = file("object_store = 'local'\nmemory = \"128M\"\nlog = 'debug'\noptions = 'noatime'\n");
    let flags = Settings { memory: Some(ByteSize(1 << 30)), ..Settings::default() };
    let config =
        environment.overridden_by(Settings::from_file(&path).unwrap()).overridden_by(flags).resolve(&root()).unwrap();
    assert_eq!(
        config,
        Config {
            data: "/var/lib/nexus/default".into(),
            drivers: Drivers { metastore: MetastoreKind::Memory, object_store: ObjectStoreKind::Local },
            cloud: None,
            endpoint: None,
            region: None,
            volatile: false,
            accept_outdated: false,
            store_cache: DEFAULT_STORE_CACHE,
            store_compression: None,
            store_key: None,
            store_fsync: FsyncLevel::Store,
            store_backup: BackupTimes::default(),
            store_limits: LimitsChange::default(),
            memory: 1 << 30,
            cache: None,
            log: log::LevelFilter::Debug,
            options: "ro,noatime".to_owned(),
        }
    );
}

#[test]
fn a_bad_file_is_refused_with_its_line() {
    let cases: [(&str, &str, &[&str]); 9] = [
        ("unknown key", "memory = 67108864\n\ncolour = 'red'\n", &["line 3", "unknown field `colour`", "`metastore`"]),
        ("bad metastore", "metastore = 'sled'\n", &["line 1", "unknown metastore \"sled\"", "redb or memory"]),
        ("bad object store", "\nobject_store = 's4'\n", &["line 2", "unknown object store \"s4\""]),
        ("bad size", "memory = 'lots'\n", &["line 1", "invalid size \"lots\""]),
        ("negative size", "memory = -1\n", &["line 1", "cannot be negative"]),
        ("bad level", "log = 'loud'\n", &["line 1", "unknown log level \"loud\""]),
        ("wrong type", "data = 7\n", &["line 1", "invalid type"]),
        ("twice", "log = 'info'\nlog = 'info'\n", &["line 2", "duplicate key"]),
        ("no toml", "data = \"/srv\n", &["line 1"]),
    ];
    for (case, text, expected) in cases {
        let (_dir, path) = file(text);
        let error = Settings::from_file(&path).unwrap_err().to_string();
        assert!(error.contains("config.toml"), "{case}: {error}");
        assert!(!error.contains('\n'), "{case}: {error}");
        for part in expected {
            assert!(error.contains(part), "{case}: {error}");
        }
    }
}

#[test]
fn a_binary_oversized_or_missing_file_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("config.toml");
    std::fs::write(&path, b"log = 'info'\ndata = '\xff'\n").unwrap();
    let error = Settings::from_file(&path).unwrap_err().to_string();
    assert!(error.contains("line 2: this is not UTF-8"), "{error}");
    std::fs::write(&path, vec![b'#'; MAX_FILE_BYTES as usize + 1]).unwrap();
    let error = Settings::from_file(&path).unwrap_err().to_string();
    assert!(error.contains("1 MiB"), "{error}");
    let error = Settings::from_file(&dir.path().join("none.toml")).unwrap_err().to_string();
    assert!(error.contains("none.toml"), "{error}");
}

#[test]
fn bad_variables_are_refused_by_name() {
    for (name, value) in
        [("NEXUS_METASTORE", "sled"), ("NEXUS_OBJECT_STORE", "tape"), ("NEXUS_MEMORY", "12X"), ("NEXUS_LOG", "loud")]
    {
        let error =
            Settings::from_environment(|variable| (variable == name).then(|| value.into())).unwrap_err().to_string();
        assert!(error.starts_with(name) && error.contains(value), "{error}");
    }
}

#[test]
fn sizes_are_parsed_and_formatted_with_units() {
    for (text, bytes) in
        [("0", 0), ("1048576", 1 << 20), ("64M", 64 << 20), ("1GiB", 1 << 30), ("3k", 3072), ("2tb", 2 << 40)]
    {
        assert_eq!(text.parse::<ByteSize>().unwrap().0, bytes, "{text}");
    }
    for text in ["", "M", "-1", "1.5", "1,024G", "12X", "99999999999T", "18446744073709551616", "１"] {
        assert!(text.parse::<ByteSize>().is_err(), "{text}");
    }
    for (bytes, text) in [(0, "0 B"), (1023, "1023 B"), (1024, "1 KiB"), (1536, "1.5 KiB"), (256 << 20, "256 MiB")] {
        assert_eq!(ByteSize(bytes).to_string(), text);
    }
}

#[test]
fn too_little_memory_is_refused() {
    let settings = Settings { memory: Some(ByteSize(1 << 20)), ..Settings::default() };
    let error = settings.resolve(&root()).unwrap_err().to_string();
    assert!(error.contains("1 MiB is too little") && error.contains("32 MiB"), "{error}");
}

#[test]
fn too_much_cache_is_refused() {
    let with =
        |cache| Settings { memory: Some(ByteSize(64 << 20)), cache: Some(ByteSize(cache)), ..Settings::default() };
    assert_eq!(with(32 << 20).resolve(&root()).unwrap().cache, Some(32 << 20));
    let error = with(33 << 20).resolve(&root()).unwrap_err().to_string();
    assert!(error.contains("33 MiB is too much for caches") && error.contains("32 MiB"), "{error}");
}

#[test]
fn volumes_are_found_by_name_or_path() {
    let user = Environment { home: Some("/home/ann".into()), ..Environment::default() };
    let state = Environment { state_home: Some("/state".into()), ..user.clone() };
    assert_eq!(root().volume(Path::new("photos")).unwrap(), Path::new("/var/lib/nexus/photos"));
    assert_eq!(user.volume(Path::new("photos")).unwrap(), Path::new("/home/ann/.local/state/nexus/photos"));
    assert_eq!(state.volume(Path::new("photos")).unwrap(), Path::new("/state/nexus/photos"));
    assert_eq!(state.volume(Path::new("/srv/x")).unwrap(), Path::new("/srv/x"));
    assert!(root().volume(Path::new("..")).is_err());
    assert!(root().volume(Path::new("")).is_err());
    assert!(Environment::default().volume(Path::new("photos")).is_err());
    assert_eq!(user.config_file().unwrap(), Path::new("/home/ann/.config/nexus/config.toml"));
}

#[test]
fn a_store_location_is_validated_and_holds_no_secrets() {
    let (_dir, path) =
        file("store = 's3://b/p'\nendpoint = 'https://h:9000'\nregion = 'eu-west-1'\nstore_cache = '1G'\n");
    let config = Settings::from_file(&path).unwrap().resolve(&root()).unwrap();
    assert_eq!(config.drivers.object_store, ObjectStoreKind::Cloud);
    assert_eq!(config.store_cache, 1 << 30);
    let location = config.cloud.unwrap();
    assert_eq!((location.url.to_string().as_str(), location.region.as_deref()), ("s3://b/p", Some("eu-west-1")));
    for (text, message) in [
        ("store = 's3://'\n", "names no bucket"),
        ("store = 's3://b'\nmetastore = 'memory'\n", "needs persistent metadata"),
        ("object_store = 'cloud'\n", "give --store"),
        ("store = 's3://b'\nendpoint = 'host:9000'\n", "it has no scheme"),
        ("store = 's3://b'\nendpoint = 'http://me:secret@h'\n", "no user and no password"),
        ("store = 's3://b'\nregion = 'a b'\n", "invalid region"),
    ] {
        let (_dir, path) = file(text);
        let refused =
            Settings::from_file(&path).and_then(|settings| settings.resolve(&root())).unwrap_err().to_string();
        assert!(refused.contains(message) && !refused.contains("secret@"), "{text}: {refused}");
    }
}

#[test]
fn volatile_alone_keeps_content_in_memory() {
    let volatile = |metastore| {
        let settings = Settings { volatile: true, metastore, ..Settings::default() };
        settings.resolve(&root()).unwrap().cloud
    };
    assert!(volatile(None).is_some_and(|location| location.url.is_volatile()));
    assert!(volatile(Some(MetastoreKind::Memory)).is_none(), "the volume is already ephemeral");
}

#[test]
fn the_file_takes_numbers_arrays_and_a_byte_order_mark() {
    let (dir, path) = file(
        "\u{feff}data = 'volume'\r\nstore = 'S3://b//p/'\r\nendpoint = ' HTTP://h:9000/'\r\nstore_key = 'file:key'\r\n\
         store_max_requests = 8\r\nstore_upload_limit = 1e6\r\nstore_download_limit = false\r\nstore_backup = 90\r\n\
         memory = '1.5 GiB'\r\nlog = 'Warning'\r\nstore_fsync = 'Local'\r\noptions = ['noatime', 'nodev']\r\n",
    );
    let config = Settings::from_file(&path).unwrap().resolve(&root()).unwrap();
    let dir = dir.path().canonicalize().unwrap();
    assert_eq!((config.data, config.store_key), (dir.join("volume"), Some(KeySource::File(dir.join("key")))));
    assert_eq!(config.cloud.unwrap().url.to_string(), "s3://b/p");
    assert_eq!(config.endpoint.as_deref(), Some("http://h:9000"));
    let LimitsChange { max_requests, upload, download } = config.store_limits;
    assert_eq!((max_requests, upload, download), (Some(Count(Some(8))), Some(Rate(Some(1_000_000))), Some(Rate(None))));
    assert_eq!(config.store_backup, BackupTimes::Every(std::time::Duration::from_secs(90)));
    assert_eq!((config.memory, config.log, config.store_fsync), (3 << 29, log::LevelFilter::Warn, FsyncLevel::Local));
    assert_eq!(config.options, "noatime,nodev");
}

#[test]
fn a_relative_flag_is_not_relative_to_the_file() {
    let (_dir, path) = file("data = 'one'\n");
    let flags = Settings { data: Some("two".into()), ..Settings::default() };
    let config = Settings::from_file(&path).unwrap().overridden_by(flags).resolve(&root()).unwrap();
    assert_eq!(config.data, std::env::current_dir().unwrap().join("two"));
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 256, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn no_parser_panics(text in "\\PC{0,20}|[0-9 .,eE+-]{0,25}[a-zA-Z/µ]{0,6}|(file:|s3:|command\\+|zstd|http:)\\PC{0,12}") {
        let _ = (text.parse::<ByteSize>(), text.parse::<Rate>(), text.parse::<Count>(), text.parse::<BackupTimes>());
        let _ = (text.parse::<KeySource>(), parse_compression(&text), input::duration(&text), input::region(&text));
        let _ = (input::store_url(&text), input::endpoint(&text), input::peer_address(&text));
    }

    #[test]
    fn limits_and_intervals_round_trip(rate in 1024..=i64::MAX as u64, count in 1..=10_000u32, seconds in 1..=2_592_000u64) {
        let (rate, count) = (Rate(Some(rate)), Count(Some(count)));
        let interval = BackupTimes::Every(std::time::Duration::from_secs(seconds));
        prop_assert_eq!(rate.to_string().parse(), Ok(rate));
        prop_assert_eq!(count.to_string().parse(), Ok(count));
        prop_assert_eq!(interval.to_string().parse(), Ok(interval));
    }

    #[test]
    fn a_formatted_size_parses_to_within_its_rounding(bytes in 0..1u64 << 50) {
        let parsed: ByteSize = ByteSize(bytes).to_string().parse().unwrap();
        prop_assert!(parsed.0.abs_diff(bytes) <= bytes / 16, "{bytes} became {}", parsed.0);
    }
}
