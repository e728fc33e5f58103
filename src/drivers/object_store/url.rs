//! [`StoreUrl`]: the location of a store, such as `s3://bucket/prefix`, `file:///path`, `memory://` or `memory://NAME`.

use std::fmt;
use std::path::{Component, Path};
use std::str::FromStr;

/// The kind of service behind a store.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Provider {
    /// Amazon S3 or a compatible service.
    S3,
    /// Google Cloud Storage.
    Gcs,
    /// Azure Blob Storage.
    Azure,
    /// A local or network-mounted directory.
    Folder,
    /// The daemon's own memory, which is lost when it exits.
    Memory,
}

/// A bucket (a container, at Azure) and a prefix in it. Never holds a secret.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StoreUrl {
    /// The kind of service.
    pub provider: Provider,
    /// The bucket's name, the directory's path, or the name of a memory store, which may be empty.
    pub bucket: String,
    /// The prefix of all keys, without leading or trailing slashes. May be empty.
    pub prefix: String,
}

impl Provider {
    /// The URL scheme.
    fn scheme(self) -> &'static str {
        match self {
            Provider::S3 => "s3",
            Provider::Gcs => "gs",
            Provider::Azure => "az",
            Provider::Folder => "file",
            Provider::Memory => "memory",
        }
    }
}

impl StoreUrl {
    /// The directory of a `file://` store.
    pub fn folder(&self) -> Option<&Path> {
        (self.provider == Provider::Folder).then(|| Path::new(&self.bucket))
    }

    /// Whether one location contains or equals the other.
    pub fn overlaps(&self, other: &StoreUrl) -> bool {
        let is_within = |inner: &StoreUrl, outer: &StoreUrl| match inner.provider {
            Provider::Folder => Path::new(&inner.bucket).starts_with(&outer.bucket),
            _ => inner.bucket == outer.bucket && Path::new(&inner.prefix).starts_with(&outer.prefix),
        };
        self.provider == other.provider && (is_within(self, other) || is_within(other, self))
    }

    /// Whether the store is a network service.
    pub fn is_bucket(&self) -> bool {
        !matches!(self.provider, Provider::Folder | Provider::Memory)
    }

    /// The most objects that the client library deletes in one request.
    pub(super) fn deletes_at_once(&self) -> usize {
        match self.provider {
            Provider::S3 => 1000,
            Provider::Azure => 256,
            Provider::Gcs | Provider::Folder | Provider::Memory => 1,
        }
    }

    /// Whether the store loses its content when the daemon exits.
    pub fn is_volatile(&self) -> bool {
        self.provider == Provider::Memory
    }
}

/// Normalises the path of a `file://` URL. `None` if it is invalid.
fn directory_path(path: &str) -> Option<String> {
    let is_plain = |part: Component<'_>| matches!(part, Component::RootDir | Component::Normal(_));
    let is_good = path.starts_with('/') && path.len() < 4096 && !path.contains(char::is_control);
    let normal: std::path::PathBuf = Path::new(path).components().collect();
    // `components` skips `.` in the middle of a path.
    let has_dots = path.split('/').any(|part| part == ".") || !Path::new(path).components().all(is_plain);
    let normal = normal.to_str().filter(|normal| is_good && !has_dots && *normal != "/")?;
    Some(normal.to_owned())
}

impl FromStr for StoreUrl {
    type Err = String;

    fn from_str(text: &str) -> Result<StoreUrl, String> {
        // A password (`key:secret@`) or a signed query must not reach a terminal or a log.
        let shown = if text.contains(['@', '?']) { String::new() } else { format!(" {text:?}") };
        let bad = |why: &str| {
            format!("invalid store URL{shown}: {why}; use s3://bucket/prefix, gs://, az://, file:///path or memory://")
        };
        let (scheme, rest) = text.split_once("://").ok_or_else(|| bad("it has no scheme"))?;
        let provider = match scheme {
            "s3" => Provider::S3,
            "gs" => Provider::Gcs,
            "az" => Provider::Azure,
            "file" => {
                let bucket = directory_path(rest).ok_or_else(|| {
                    bad("it needs the absolute path of a directory, as in file:///srv/archive, without . and ..")
                })?;
                return Ok(StoreUrl { provider: Provider::Folder, bucket, prefix: String::new() });
            }
            "memory" => Provider::Memory,
            _ => return Err(bad("its scheme is unknown")),
        };
        let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
        if bucket.is_empty() && provider != Provider::Memory || bucket.len() > 255 {
            return Err(bad("it names no bucket"));
        }
        if !bucket.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte)) {
            return Err(bad(
                "a bucket name can only contain letters, digits, dots and dashes (credentials go elsewhere)",
            ));
        }
        let prefix = prefix.trim_matches('/');
        if provider == Provider::Memory && !prefix.is_empty() {
            return Err(bad("a memory store cannot have a prefix"));
        }
        let plain = |byte: u8| byte.is_ascii_alphanumeric() || b"/.-_=+@".contains(&byte);
        if prefix.len() > 512 || !prefix.bytes().all(plain) || prefix.split('/').any(|part| matches!(part, "." | ".."))
        {
            return Err(bad("its prefix can only contain letters, digits and . - _ = + @ /"));
        }
        if prefix.contains("//") {
            return Err(bad("its prefix has an empty part"));
        }
        Ok(StoreUrl { provider, bucket: bucket.to_owned(), prefix: prefix.to_owned() })
    }
}

impl fmt::Display for StoreUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}://{}", self.provider.scheme(), self.bucket)?;
        if self.prefix.is_empty() { Ok(()) } else { write!(f, "/{}", self.prefix) }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn urls_are_read_and_written() {
        for (text, shown) in [
            ("s3://bucket", "s3://bucket"),
            ("s3://bucket/", "s3://bucket"),
            ("gs://my-bucket/a/b/", "gs://my-bucket/a/b"),
            ("az://container/x_y=1", "az://container/x_y=1"),
            ("file:///srv/my disk//x/", "file:///srv/my disk/x"),
            ("memory://", "memory://"),
            ("memory://b/", "memory://b"),
        ] {
            assert_eq!(text.parse::<StoreUrl>().unwrap().to_string(), shown);
        }
    }

    #[test]
    fn nested_locations_overlap() {
        for (one, other, overlap) in [
            ("s3://b", "s3://b", true),
            ("s3://b", "s3://b/p", true),
            ("s3://b/p/q", "s3://b/p", true),
            ("s3://b/p", "s3://b/pq", false),
            ("s3://b/p", "s3://c/p", false),
            ("s3://b/p", "gs://b/p", false),
            ("file:///a/b", "file:///a", true),
            ("file:///a/b", "file:///a/bc", false),
            ("memory://", "memory://b", false),
        ] {
            let (one, other): (StoreUrl, StoreUrl) = (one.parse().unwrap(), other.parse().unwrap());
            assert_eq!((one.overlaps(&other), other.overlaps(&one)), (overlap, overlap), "{one} {other}");
        }
    }

    #[test]
    fn invalid_urls_are_refused_with_a_reason() {
        for text in [
            "",
            "bucket/prefix",
            "ftp://bucket",
            "s3://",
            "s3:///x",
            "s3://key:secret@bucket/x",
            "s3://b/../c",
            "s3://b/a//b",
            "file://srv",
            "file:///",
            "file:///a/../b",
            "file:///a/./b",
            "file:///a\nb",
            "memory://a/b",
        ] {
            let problem = text.parse::<StoreUrl>().unwrap_err();
            assert!(problem.contains("invalid store URL"), "{problem}");
        }
    }

    #[test]
    fn errors_do_not_repeat_credentials() {
        for text in [
            "s3://key:hunter2@bucket",
            "s3://key:a/hunter2@bucket/x",
            "ftp://key:hunter2@host",
            "key:hunter2@bucket",
            "az://container/x?sig=hunter2",
        ] {
            let problem = text.parse::<StoreUrl>().unwrap_err();
            assert!(!problem.contains("hunter2"), "{problem}");
        }
        assert!("ftp://bucket".parse::<StoreUrl>().unwrap_err().contains("ftp://bucket"));
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 128, failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn a_parsed_url_round_trips(text in "(s3|gs|az|file|memory)://[a-c./_ é-]{0,12}") {
            if let Ok(url) = text.parse::<StoreUrl>() {
                prop_assert_eq!(url.to_string().parse(), Ok(url));
            }
        }
    }
}
