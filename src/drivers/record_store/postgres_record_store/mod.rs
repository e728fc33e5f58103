//! A record store in a PostgreSQL database, which several nodes can share.
//!
//! The client is asynchronous so that every request can time out. It runs on a private runtime with one thread.

mod certificates;
mod connection;
mod options;
mod parameters;
mod statement;
mod tls;
mod values;

use nexus_kernel::error::{Error, Result};
use nexus_kernel::ports::record_store::{Dialect, RecordStore, RecordTransaction, Row, Value};

use self::connection::{Connection, OWN_SCHEMA, Server};
use self::options::Options;
use crate::server::ServerUrl;
use crate::server::pool::{Attempt, Lease, Pool};

/// The most connections that one store opens.
const MAX_CONNECTIONS: usize = 8;
/// The port's vector functions, in terms of pgvector.
const VECTOR_FUNCTIONS: [(&str, &str); 2] = [
    ("vec_f32(text)", "RETURNS vector AS 'SELECT $1::vector'"),
    ("vec_distance_cosine(vector, vector)", "RETURNS float8 AS 'SELECT $1 <=> $2'"),
];

/// A record store in PostgreSQL. Its calls block, and must not be made from asynchronous code.
///
/// It connects on demand, and again after a failure. While the server is unreachable, calls fail with
/// [`Error::Unavailable`], most of them at once.
pub struct PostgresRecordStore {
    pool: Pool<Connection>,
    server: Server,
}

impl PostgresRecordStore {
    /// Creates a store for the database at `url`, without connecting to it.
    ///
    /// The URL has libpq's form and most of its parameters. `query_timeout` limits each statement, in seconds.
    /// `PGPASSWORD` and the variables for TLS stand in for what the URL lacks.
    pub fn new(url: &ServerUrl) -> Result<PostgresRecordStore> {
        let name = format!("record store {url}");
        let server = Options::parse(url, &variable)
            .and_then(|options| Server::new(name.clone(), options))
            .map_err(|problem| Error::Io(format!("{name}: {problem}")))?;
        Ok(PostgresRecordStore { pool: Pool::new(name, MAX_CONNECTIONS, server.response_timeout()), server })
    }

    /// Checks the syntax of a URL, and describes what is wrong with it.
    pub fn check_url(url: &ServerUrl) -> std::result::Result<(), String> {
        Options::parse(url, &variable).map(drop).map_err(|error| error.to_string())
    }
}

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok()
}

impl RecordStore for PostgresRecordStore {
    fn query(&self, sql: &str, params: &[Value]) -> Result<Vec<Row>> {
        let server = &self.server;
        Ok(self.pool.lease(|| server.connect(), |connection| connection.query_alone(server, sql, params))?.1)
    }

    fn transaction(&self, work: &mut dyn FnMut(&mut dyn RecordTransaction) -> Result<()>) -> Result<()> {
        let server = &self.server;
        let (lease, ()) = self.pool.lease(|| server.connect(), |connection| connection.begin(server))?;
        let mut transaction = Transaction { server, lease, aborted: None, is_open: true };
        work(&mut transaction)?;
        transaction.commit()
    }

    fn dialect(&self) -> Dialect {
        Dialect::Postgres
    }

    fn warnings(&self) -> Vec<String> {
        self.server.warnings.lock().clone()
    }

    fn use_own_schema(&self) -> Result<()> {
        // If another node has just created the schema, it is the current one.
        let create = format!(
            "DO $$ BEGIN IF NOT starts_with(current_schema(), 'nexus_') THEN \
             EXECUTE 'CREATE SCHEMA IF NOT EXISTS ' || {OWN_SCHEMA}; END IF; END $$"
        );
        self.transaction(&mut |transaction| transaction.execute(&create, &[]).map(drop))
    }

    fn enable_vectors(&self) -> Result<()> {
        let enabled = self.transaction(&mut |transaction| {
            transaction.execute("CREATE EXTENSION IF NOT EXISTS vector", &[])?;
            for (signature, definition) in VECTOR_FUNCTIONS {
                let missing = "SELECT 1 WHERE to_regprocedure(?1) IS NULL";
                if !transaction.query(missing, &[Value::Text(signature.to_owned())])?.is_empty() {
                    let create = format!("CREATE FUNCTION {signature} {definition} LANGUAGE sql IMMUTABLE STRICT");
                    transaction.execute(&create, &[])?;
                }
            }
            Ok(())
        });
        enabled.map_err(|error| match error {
            Error::Io(problem) => Error::Io(format!(
                "{problem}; vectors need pgvector: install it on the server, and run CREATE EXTENSION vector in this \
                 database as a superuser"
            )),
            error => error,
        })
    }
}

/// An open transaction. It is rolled back on drop unless it was committed.
struct Transaction<'a> {
    server: &'a Server,
    lease: Lease<'a, Connection>,
    /// What every further step fails with, once a statement has failed. PostgreSQL itself would turn the commit into a
    /// rollback and report success.
    aborted: Option<Error>,
    is_open: bool,
}

impl Transaction<'_> {
    fn run<T>(&mut self, request: impl FnOnce(&mut Connection, &Server) -> Attempt<T>) -> Result<T> {
        if let Some(error) = &self.aborted {
            return Err(error.clone());
        }
        self.lease.request(|connection| request(connection, self.server)).inspect_err(|error| {
            self.aborted = Some(match error {
                Error::Conflict | Error::Unavailable(_) => error.clone(),
                _ => self.server.error(format_args!("the transaction was rolled back by an earlier error: {error}")),
            });
        })
    }

    fn commit(mut self) -> Result<()> {
        // A COMMIT ends the transaction even if it fails.
        self.is_open = self.aborted.is_some();
        self.run(|connection, server| connection.control(server, "COMMIT"))
    }
}

impl RecordTransaction for Transaction<'_> {
    fn execute(&mut self, sql: &str, params: &[Value]) -> Result<u64> {
        self.run(|connection, server| connection.execute(server, sql, params))
    }

    fn query(&mut self, sql: &str, params: &[Value]) -> Result<Vec<Row>> {
        self.run(|connection, server| connection.query(server, sql, params))
    }
}

impl Drop for Transaction<'_> {
    fn drop(&mut self) {
        if self.is_open {
            // After a failure the connection is closed, which rolls back too.
            let _ = self.lease.request(|connection| connection.roll_back(self.server));
        }
    }
}

#[cfg(test)]
mod tests;
