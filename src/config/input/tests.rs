//! The accepted forms of each kind of value, and the reasons for refusing others.

use std::fmt::Debug;
use std::path::Path;
use std::time::Duration;

use super::*;
use crate::config::{ByteSize, Drivers, Environment};
use crate::volume::data_dir::DataDir;

#[track_caller]
fn reads<T: Debug + PartialEq<U>, U: Debug>(parse: impl Fn(&str) -> Result<T, String>, cases: &[(&str, U)]) {
    for (text, expected) in cases {
        for text in
            [(*text).to_owned(), format!(" {text}\r\n"), format!("\u{feff}\"{text}\""), format!("‘{text}’\u{a0}")]
        {
            assert_eq!(&parse(&text).unwrap(), expected, "{text:?}");
        }
    }
}

#[track_caller]
fn refuses<T: Debug>(parse: impl Fn(&str) -> Result<T, String>, reason: &str, texts: &[&str]) {
    for text in texts {
        let error = parse(text).expect_err(text);
        assert!(error.contains(reason), "{text:?}: {error}");
    }
}

#[test]
fn sizes_are_binary_in_every_spelling() {
    for text in ["64M", "64m", "64MB", "64mb", "64Mb", "64 MiB", "64Mi", "64\u{a0}megabytes", "67,108,864", "65_536K"] {
        reads(size, &[(text, 64 << 20)]);
    }
    reads(size, &[("1.5G", 3 << 29), ("1,5 GB", 3 << 29), (".5k", 512), ("1e6", 1_000_000), ("1E", 1 << 60)]);
    reads(size, &[("0 B", 0), ("1023 bytes", 1023), ("0.1K", 102), ("18446744073709551615", u64::MAX)]);
    refuses(size, "thousands separator", &["1,024M", "1,000", "1.000", "1,2,3", "1.5,0G"]);
    refuses(size, "a fraction needs a unit", &["1.5", "0.5B"]);
    refuses(size, "too large", &["16E", "1e99", "1e99999999999999999999", &"9".repeat(60)]);
    refuses(size, "negative", &["-1", "-1G"]);
    refuses(size, "such as 512M", &["", "M", ".", "1.2.3G", "12X", "50%", "8Mbit", "1G/s", "1 000", "0x10", "１"]);
}

#[test]
fn printed_sizes_are_read_back() {
    for bytes in [0, 1023, 1536, 256 << 20, 3 << 39, 5 << 50, 7 << 60] {
        assert_eq!(size(&ByteSize(bytes).to_string()), Ok(bytes));
        assert_eq!(rate(&format!("{} a second up", ByteSize(bytes))), Ok(bytes));
    }
}

#[test]
fn rates_tell_bits_from_bytes() {
    for text in ["10M", "10m", "10mb", "10M/s", "10MB/s", "10 MiB/s", "10mib/s", "10MBps"] {
        reads(rate, &[(text, 10 << 20)]);
    }
    for text in ["100Mb/s", "100Mbit", "100 Mbit/s", "100mbit/sec", "100Mbps", "100mbps", "0.1 gigabits per second"] {
        reads(rate, &[(text, 12_500_000)]);
    }
    reads(rate, &[("8Mibit/s", 1 << 20), ("512kbps", 64_000), ("2000", 2000), ("2000/s", 2000)]);
    refuses(rate, "bits or bytes", &["100Mb", "100mb/s", "512kb/s", "100MBPS", "100Mps", "8Mib/s"]);
    refuses(rate, "per second", &["1M/h", "fast", "1M/"]);
}

#[test]
fn durations_add_up() {
    for text in ["5400", "5400s", "90m", "90 min", "1h30m", "1H30M", "1h 30m", "1.5h", "01:30:00", "PT1H30M"] {
        reads(duration, &[(text, Duration::from_secs(5400))]);
    }
    reads(seconds, &[("1d", 86_400), ("2 weeks", 14 * 86_400), ("1 hour, 1 minute and 1 second", 3661), ("PT5M", 300)]);
    reads(duration, &[("1.5 ms", Duration::from_micros(1500)), ("0", Duration::ZERO)]);
    refuses(duration, "minutes or months", &["1M"]);
    refuses(duration, "hours and minutes", &["1:30"]);
    refuses(duration, "no fixed length", &["1y", "2 months", "P1M"]);
    refuses(duration, "such as 30s", &["", "d", "1h30", "1é", "P", "1:2:99", "5 parsecs"]);
    refuses(duration, "too large", &["99999999999999999999d"]);
    refuses(duration_with_unit, "no unit", &["7"]);
    refuses(seconds, "whole seconds", &["500ms", "1.5"]);
    let longest = duration("18446744073709551615").unwrap();
    assert!(std::time::Instant::now().checked_add(longest).is_some() && longest.as_secs() > 100 * 365 * 86_400);
}

#[test]
fn counts_are_whole() {
    reads(count, &[("8", 8), ("+8", 8), ("8.0", 8), ("1_000", 1000), ("1e3", 1000)]);
    refuses(count, "whole number", &["", "8.5", "8k", "many"]);
}

#[test]
fn addresses_may_leave_out_host_or_port() {
    let listen = |text: &str| listen_address(text).map(|address| address.to_string());
    for text in ["0.0.0.0:7420", "7420", ":7420", "*:7420", "0.0.0.0", "tcp://0.0.0.0:7420/"] {
        reads(listen, &[(text, "0.0.0.0:7420")]);
    }
    reads(
        listen,
        &[("localhost:1", "127.0.0.1:1"), ("[::]:0", "[::]:0"), ("::1", "[::1]:7420"), ("[::1]", "[::1]:7420")],
    );
    reads(peer_address, &[("nas.local", "nas.local:7420"), ("NEXUS://nas:1/", "nas:1"), ("fd00::1", "[fd00::1]:7420")]);
    refuses(listen, "brackets", &["::1:7420", ":::7420"]);
    refuses(listen, "65535", &["65536", "127.0.0.1:x", "127.0.0.1:"]);
    refuses(listen, "HOST:PORT", &["", "10.1:7420", "256.0.0.1", "a b:1", "[::1:1", "a,ro"]);
    refuses(peer_address, "no host", &["7420", ":7420"]);
    refuses(peer_address, "port 0", &["nas:0"]);
}

#[test]
fn store_urls_are_normalized() {
    let url = |text: &str| store_url(text).map(|url| url.to_string());
    for text in ["s3://b/p/Q", "S3://b/p/Q/", "s3://b//p//Q//", "s3:/b/p/Q", "s3a://b/p/Q", "<s3://b/p/Q>"] {
        reads(url, &[(text, "s3://b/p/Q")]);
    }
    for text in ["file:///no/where", "FILE:/no/where/", "file://localhost/no//where", "/no/where"] {
        reads(url, &[(text, "file:///no/where")]);
    }
    let home = Environment::of_process().home.unwrap().join("x");
    for text in ["~/x", "file://~/x", "file:~/x"] {
        assert_eq!(store_url(text).unwrap().folder(), Some(home.as_path()), "{text}");
    }
    refuses(url, "no scheme", &["bucket/prefix"]);
    refuses(url, "no bucket", &["s3:///prefix"]);
    refuses(url, "--endpoint", &["https://bucket.example.com/prefix"]);
}

#[test]
fn endpoints_get_a_scheme_only_where_it_is_certain() {
    for text in ["https://s3.example.com", "HTTPS://s3.example.com//", "s3.example.com", "s3.example.com/"] {
        reads(endpoint, &[(text, "https://s3.example.com")]);
    }
    reads(
        endpoint,
        &[("127.0.0.1:9000", "http://127.0.0.1:9000"), ("http://[::1]:1//Account/", "http://[::1]:1/Account")],
    );
    refuses(endpoint, "https://nas:9000 or http://nas:9000", &["nas:9000"]);
    refuses(endpoint, "http or https", &["s3://bucket"]);
    refuses(endpoint, "such as https://host", &["", "http://", "http://a b", "http://h:99999", "http://h/?x=1"]);
    assert!(!endpoint("http://me:secret@h").unwrap_err().contains("secret"));
}

#[test]
fn text_files_may_have_a_byte_order_mark() {
    assert_eq!(decode(b"\xef\xbb\xbfa\r\n").unwrap(), "a\r\n");
    assert_eq!(decode(b"\xff\xfea\0b\0").unwrap(), "ab");
    assert_eq!(decode(b"\xfe\xff\0a\0b").unwrap(), "ab");
    assert_eq!((decode(b"a\n\xe9"), decode(b"\xff\xfea")), (Err(2), Err(1)));
}

#[test]
fn users_and_groups_may_be_named() {
    assert_eq!((user_id("root"), group_id(" root"), user_id("1000")), (Ok(0), Ok(0), Ok(1000)));
    refuses(user_id, "/etc/passwd", &["no such user", "4294967295", "-1"]);
}

#[test]
fn data_paths_do_not_depend_on_the_current_directory() {
    let user = Environment { home: Some("/home/ann".into()), ..Environment::default() };
    let resolve = |text: &str| {
        data_path(Path::new(text), Some(Path::new("/etc/nexus")), &user).map(|data| data.path.display().to_string())
    };
    reads(resolve, &[("~/v", "/home/ann/v"), ("$HOME/v", "/home/ann/v"), ("v", "/etc/nexus/v"), ("/a/~", "/a/~")]);
    refuses(resolve, "there is no user", &["~nobody-at-all/v"]);
    refuses(resolve, "is empty", &["", " "]);
    assert!(data_path(Path::new("~/v"), None, &Environment::default()).unwrap_err().contains("HOME is not set"));
}

#[test]
fn a_volume_where_a_path_used_to_lead_is_not_replaced_by_a_new_one() {
    let home = tempfile::tempdir().unwrap();
    let user = Environment { home: Some(home.path().to_owned()), ..Environment::default() };
    let old = home.path().join("~/v");
    drop(DataDir::open_or_create(&old, Drivers::default(), None).unwrap());
    let error = data_path(Path::new("~/v"), None, &user).unwrap_err();
    assert!(error.contains(&format!("there is one in {}", old.display())), "{error}");
}

#[test]
fn no_text_makes_a_parser_panic() {
    let pieces = &[
        "",
        "0",
        "9999999999999999999",
        ".",
        ",",
        "e38",
        "E",
        "Mb",
        "ps",
        "/s",
        "é",
        "İ",
        "\"",
        "“",
        ":",
        "::",
        "[",
        "]",
        "/",
        "~",
        "P",
        "T",
        "w",
        " ",
        "\0",
        "file:",
        "%",
    ];
    for (a, b, c) in pieces.iter().flat_map(|a| pieces.iter().flat_map(move |b| pieces.iter().map(move |c| (a, b, c))))
    {
        let text = format!("{a}{b}{c}");
        let errors = [size(&text).err(), rate(&text).err(), count(&text).err(), duration(&text).err()];
        let more = [peer_address(&text).err(), endpoint(&text).err(), store_url(&text).err()];
        assert!(errors.iter().chain(&more).flatten().all(|error| !error.contains('\0')), "{text:?}");
    }
}
