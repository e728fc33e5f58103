//! Tests of creating, locking and refusing data directories.

use proptest::prelude::*;

use super::*;
use crate::config::MetastoreKind;

#[test]
fn a_volume_is_created_finished_and_reopened() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("a/b");
    assert_eq!(DataDir::inspect(&path).unwrap(), Found::Nothing);
    let mut data_dir = DataDir::open_or_create(&path, Drivers::default(), None).unwrap();
    let identity = data_dir.identity().clone();
    assert!(!data_dir.is_finished());
    assert_eq!(DataDir::inspect(&path).unwrap(), Found::Unfinished(identity.clone()));
    data_dir.finish().unwrap();
    drop(data_dir);
    assert_eq!(DataDir::inspect(&path).unwrap(), Found::Volume(identity.clone()));
    let again = DataDir::open(&path).unwrap();
    assert!(again.is_finished());
    assert_eq!(again.identity(), &identity);
    assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o700);
}

#[test]
fn an_interrupted_creation_keeps_its_identity() {
    let dir = tempfile::tempdir().unwrap();
    fs::set_permissions(dir.path(), Permissions::from_mode(0o755)).unwrap();
    let first = DataDir::open_or_create(dir.path(), Drivers::default(), None).unwrap().identity().clone();
    assert_eq!(fs::metadata(dir.path()).unwrap().permissions().mode() & 0o777, 0o700);
    let again = DataDir::open_or_create(dir.path(), Drivers::default(), None).unwrap();
    assert_eq!(again.identity(), &first);
    assert!(!again.is_finished());
}

#[test]
fn a_second_open_reports_the_lock_holder() {
    let dir = tempfile::tempdir().unwrap();
    let data_dir = DataDir::open_or_create(dir.path(), Drivers::default(), None).unwrap();
    let mount = PathBuf::from(OsString::from_vec(b"/mnt/a\nb\\ \xff".to_vec()));
    data_dir.record_mounts(std::slice::from_ref(&mount)).unwrap();
    match DataDir::open_or_create(dir.path(), Drivers::default(), None) {
        Err(Error::InUse { pid, mounts, .. }) => {
            assert_eq!(pid, Some(std::process::id()));
            assert_eq!(mounts, vec![mount.clone()]);
        }
        other => panic!("{other:?}"),
    }
    let holder = DataDir::holder(dir.path()).unwrap().unwrap();
    assert_eq!(holder.mounts, vec![mount]);
    drop(data_dir);
    assert_eq!(DataDir::holder(dir.path()).unwrap(), None);
}

#[test]
fn a_directory_with_other_files_is_refused_and_unchanged() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("letter.txt"), "dear").unwrap();
    let error = DataDir::open_or_create(dir.path(), Drivers::default(), None).unwrap_err();
    assert!(matches!(&error, Error::NotAVolume { found, .. } if found == "letter.txt"), "{error}");
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
}

#[test]
fn other_versions_and_damage_are_refused_and_left_alone() {
    let good = format_text(&Identity { id: [7; 16], writer: 9, drivers: Drivers::default(), cloud: None });
    let cases: [(&str, String, &str); 9] = [
        ("newer", good.replace("format 1", "format 5"), "volume format \"5\""),
        ("no number", good.replace("format 1", "format one"), "volume format \"one\""),
        ("empty", String::new(), "does not begin"),
        ("cut in the id", good.get(..40).unwrap().to_owned(), "an invalid id"),
        ("cut after the id", good.get(..63).unwrap().to_owned(), "no writer line"),
        ("cut at the end", good.trim_end().to_owned(), "does not end"),
        ("writer too large", good.replace("writer 9", "writer 16777216"), "writer id out of range"),
        ("unknown driver", good.replace("redb", "sled"), "unknown metastore \"sled\""),
        ("more", format!("{good}more\n"), "does not end"),
    ];
    for (case, text, expected) in cases {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(FORMAT), &text).unwrap();
        let error = DataDir::open_or_create(dir.path(), Drivers::default(), None).unwrap_err().to_string();
        assert!(error.contains(expected), "{case}: {error}");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1, "{case}: nothing may be added");
        assert_eq!(fs::read_to_string(dir.path().join(FORMAT)).unwrap(), text, "{case}");
    }
}

#[test]
fn a_volume_keeps_the_drivers_it_was_created_with() {
    let dir = tempfile::tempdir().unwrap();
    drop(DataDir::open_or_create(dir.path(), Drivers::default(), None).unwrap());
    let memory = Drivers { metastore: MetastoreKind::Memory, ..Drivers::default() };
    let error = DataDir::open_or_create(dir.path(), memory, None).unwrap_err().to_string();
    assert!(error.contains("created with metastore redb") && error.contains("not metastore memory"), "{error}");
    assert_eq!(DataDir::open(dir.path()).unwrap().identity().drivers, Drivers::default());
}

#[test]
fn opening_needs_a_volume() {
    let dir = tempfile::tempdir().unwrap();
    assert!(matches!(DataDir::open(dir.path()), Err(Error::NoVolume(_))));
    assert!(matches!(DataDir::open(&dir.path().join("none")), Err(Error::NoVolume(_))));
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
}

#[test]
fn a_volume_records_its_default_store() {
    let key = crate::config::KeyUse { source: "command:pass show x".parse().unwrap(), mark: "00ff".to_owned() };
    let coding = crate::config::Codec { compression: crate::config::Compression::Zstd(3), key: Some(key) };
    let location = |url: &str| StoreLocation {
        coding: Default::default(),
        url: url.parse().unwrap(),
        endpoint: Some("http://127.0.0.1:9000".to_owned()),
        region: Some("eu-west-1".to_owned()),
        credentials: None,
    };
    let cloud = Drivers { object_store: ObjectStoreKind::Cloud, ..Drivers::default() };
    for location in [
        location("s3://b/p"),
        StoreLocation { endpoint: None, ..location("gs://b") },
        StoreLocation { coding: coding.clone(), ..location("s3://b/coded") },
        StoreLocation { endpoint: None, region: None, coding, ..location("s3://b/coded") },
        StoreLocation { region: None, ..location("az://b/x/y") },
    ] {
        let dir = tempfile::tempdir().unwrap();
        drop(DataDir::open_or_create(dir.path(), cloud, Some(location.clone())).unwrap());
        // The store may be omitted, but a different one is refused.
        let again = DataDir::open_or_create(dir.path(), Drivers::default(), None).unwrap();
        assert_eq!(again.identity().cloud.as_ref(), Some(&location));
        drop(again);
        let other = StoreLocation { url: "s3://other".parse().unwrap(), ..location };
        let refused = DataDir::open_or_create(dir.path(), cloud, Some(other)).unwrap_err().to_string();
        assert!(refused.contains("s3://other") && refused.contains("leave the drivers"), "{refused}");
        let memory = Drivers { object_store: ObjectStoreKind::Memory, ..Drivers::default() };
        assert!(DataDir::open_or_create(dir.path(), memory, None).is_err());
    }
    let local = tempfile::tempdir().unwrap();
    drop(DataDir::open_or_create(local.path(), Drivers::default(), None).unwrap());
    assert!(DataDir::open_or_create(local.path(), cloud, Some(location("s3://b"))).is_err());
}

#[test]
fn a_damaged_store_location_is_refused() {
    let path = Path::new("/v");
    let good = "nexus volume format 1\nid 07070707-0707-0707-0707-070707070707\nwriter 9\nmetastore redb\n\
                object_store cloud\nstore s3://b/p\nregion x\n";
    assert!(parse_format(path, good.as_bytes()).is_ok());
    for bad in [
        good.replace("store s3://b/p\n", ""),
        good.replace("s3://b/p", "s3:/b"),
        good.replace("region x\n", "region x\nregion y\n"),
        good.replace("region x\n", "endpoint http://user:secret@host\n"),
        good.replace("object_store cloud", "object_store local"),
    ] {
        assert!(matches!(parse_format(path, bad.as_bytes()), Err(Error::Damaged { .. })), "{bad}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 128, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn format_round_trips_and_no_prefix_of_it_parses(id: [u8; 16], writer in 1..1u32 << 24, cut: prop::sample::Index) {
        let identity = Identity { id, writer, drivers: Drivers::default(), cloud: None };
        let text = format_text(&identity).into_bytes();
        prop_assert_eq!(parse_format(Path::new("/v"), &text).unwrap(), identity);
        prop_assert!(parse_format(Path::new("/v"), &text[..cut.index(text.len())]).is_err());
    }

    #[test]
    fn any_mount_path_survives_escaping(path: Vec<u8>) {
        prop_assert_eq!(unescape(&path.escape_ascii().collect::<Vec<_>>()), path);
    }
}
