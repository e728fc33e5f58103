//! [`ServiceStoreConfig`]: where the services keep their records and their cache.

use std::fmt;
use std::str::FromStr;

use nexus_drivers::server::ServerUrl;
#[cfg(feature = "services")]
use nexus_drivers::{cache_store::RedisCacheStore, record_store::PostgresRecordStore};
#[cfg(feature = "services")]
use nexus_kernel::ports::{cache_store::CacheStore, record_store::RecordStore};

use super::input;

/// The stores of a volume's services. They are not saved with the volume, since their URLs may contain passwords.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ServiceStoreConfig {
    /// The database of users, grants and the audit log.
    pub record_store: RecordStoreLocation,
    /// The cache, which also carries notifications between nodes.
    pub cache_store: CacheStoreLocation,
}

impl ServiceStoreConfig {
    /// The environment variables that select these stores, for a child process. They include any passwords.
    pub fn to_environment(&self) -> [(&'static str, String); 2] {
        let record_store = match &self.record_store {
            RecordStoreLocation::Postgres(url) => url.expose().to_owned(),
            keyword => keyword.to_string(),
        };
        let cache_store = match &self.cache_store {
            CacheStoreLocation::Redis(url) => url.expose().to_owned(),
            keyword => keyword.to_string(),
        };
        [("NEXUS_RECORD_STORE", record_store), ("NEXUS_CACHE_STORE", cache_store)]
    }
}

/// The choice of a record store. It is displayed without credentials.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub enum RecordStoreLocation {
    /// A SQLite database in the data directory.
    #[default]
    Sqlite,
    /// A PostgreSQL database.
    Postgres(ServerUrl),
}

/// The choice of a cache store. It is displayed without credentials.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub enum CacheStoreLocation {
    /// No cache.
    #[default]
    None,
    /// A cache in this process.
    Memory,
    /// A server that speaks the Redis protocol.
    Redis(ServerUrl),
}

#[cfg(feature = "services")]
impl RecordStoreLocation {
    /// Checks that the server, if there is one, accepts the credentials and answers a query. It changes nothing.
    pub fn ping(&self) -> nexus_kernel::Result<()> {
        match self {
            RecordStoreLocation::Postgres(url) => PostgresRecordStore::new(url)?.query("SELECT 1", &[]).map(drop),
            RecordStoreLocation::Sqlite => Ok(()),
        }
    }
}

#[cfg(feature = "services")]
impl CacheStoreLocation {
    /// Checks that the server, if there is one, accepts the credentials and answers a request. It changes nothing.
    pub fn ping(&self) -> nexus_kernel::Result<()> {
        match self {
            CacheStoreLocation::Redis(url) => RedisCacheStore::new(url)?.get(b"ping").map(drop),
            CacheStoreLocation::None | CacheStoreLocation::Memory => Ok(()),
        }
    }
}

impl FromStr for RecordStoreLocation {
    type Err = String;

    /// The errors never repeat the text, which may contain a password.
    fn from_str(text: &str) -> Result<Self, String> {
        if input::keyword(text) == "sqlite" {
            return Ok(RecordStoreLocation::Sqlite);
        }
        let invalid = |problem| format!("invalid record store: {problem}");
        let url =
            server_url(text, &["postgres", "postgresql"], "sqlite, or a URL such as postgres://USER@HOST/DATABASE");
        let url = url.map_err(invalid)?;
        #[cfg(feature = "services")]
        PostgresRecordStore::check_url(&url).map_err(invalid)?;
        Ok(RecordStoreLocation::Postgres(url))
    }
}

impl FromStr for CacheStoreLocation {
    type Err = String;

    /// The errors never repeat the text, which may contain a password.
    fn from_str(text: &str) -> Result<Self, String> {
        if input::is_none(text) {
            return Ok(CacheStoreLocation::None);
        }
        if input::keyword(text) == "memory" {
            return Ok(CacheStoreLocation::Memory);
        }
        let invalid = |problem| format!("invalid cache store: {problem}");
        let schemes = ["redis", "rediss", "valkey", "valkeys", "unix", "redis+unix", "valkey+unix"];
        let url = server_url(text, &schemes, "none, memory, or a URL such as redis://HOST:6379").map_err(invalid)?;
        #[cfg(feature = "services")]
        RedisCacheStore::check_url(&url).map_err(invalid)?;
        Ok(CacheStoreLocation::Redis(url))
    }
}

fn server_url(text: &str, schemes: &[&str], expected: &str) -> Result<ServerUrl, String> {
    let text = input::clean(text);
    match text.split_once("://") {
        Some((scheme, _)) if schemes.iter().any(|known| known.eq_ignore_ascii_case(scheme)) => text.parse(),
        _ => Err(format!("expected {expected}")),
    }
}

impl fmt::Display for RecordStoreLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            RecordStoreLocation::Sqlite => f.write_str("sqlite"),
            RecordStoreLocation::Postgres(url) => url.fmt(f),
        }
    }
}

impl fmt::Display for CacheStoreLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            CacheStoreLocation::None => f.write_str("none"),
            CacheStoreLocation::Memory => f.write_str("memory"),
            CacheStoreLocation::Redis(url) => url.fmt(f),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Settings;

    fn from_environment(variables: &[(&str, String)]) -> crate::Result<Settings> {
        Settings::from_environment(|name| variables.iter().find(|(key, _)| *key == name).map(|(_, value)| value.into()))
    }

    #[test]
    fn the_environment_carries_passwords_that_nothing_shows() {
        let file =
            "record_store = 'postgres://me:secret@db/nexus?sslmode=require'\ncache_store = ' Valkey://:secret@c'";
        let settings: Settings = toml::from_str(file).unwrap();
        let stores = settings.service_stores();
        assert_eq!(format!("{} {}", stores.record_store, stores.cache_store), "postgres://db/nexus valkey://c");
        assert!(!format!("{settings:?}").contains("secret"));
        let memory = ServiceStoreConfig { cache_store: CacheStoreLocation::Memory, ..ServiceStoreConfig::default() };
        for stores in [stores, memory, Settings::default().service_stores()] {
            assert_eq!(from_environment(&stores.to_environment()).unwrap().service_stores(), stores);
        }
    }

    #[test]
    #[cfg(feature = "services")]
    fn a_bad_url_is_refused_without_repeating_it() {
        for (name, value, cause) in [
            ("NEXUS_RECORD_STORE", "mysql://me:secret@db", "expected sqlite, or a URL"),
            ("NEXUS_RECORD_STORE", "host=db password=secret", "expected sqlite, or a URL"),
            ("NEXUS_RECORD_STORE", "postgres://me:a@secret@db", "percent-encoded"),
            ("NEXUS_RECORD_STORE", "postgres://me:secret@db?sslmode=on", "unsupported sslmode"),
            ("NEXUS_CACHE_STORE", "memcached://:secret@c", "expected none, memory, or a URL"),
            ("NEXUS_CACHE_STORE", "redis://:secret@c/first", "database number"),
        ] {
            let message = from_environment(&[(name, value.to_owned())]).unwrap_err().to_string();
            assert!(message.starts_with(name) && message.contains(cause) && !message.contains("secret"), "{message}");
        }
    }
}
