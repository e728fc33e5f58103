//! Stores the server's own TLS key. Nodes that share a record store share it, so a token's pin fits all of them.

use sea_query::ExprTrait;

use super::Auth;
use crate::db::{Fields, column, select};
use crate::error::{Result, refused};

const NAME: &str = "tls";

impl Auth {
    /// Returns the key, which `generate` makes if there is none yet.
    pub(crate) fn server_key(&self, generate: &dyn Fn() -> std::io::Result<Vec<u8>>) -> Result<Vec<u8>> {
        self.db.transact(|sql| {
            let query = select("server_keys", &["pkcs8"]).and_where(column("name").eq(NAME)).take();
            if let Some(key) = sql.row(&query, Fields::bytes)? {
                return Ok(key);
            }
            let key = generate().map_err(|error| refused!(Io, "cannot generate the server's key: {error}"))?;
            sql.insert("server_keys", &["name", "pkcs8"], vec![vec![NAME.into(), key.clone().into()]])?;
            Ok(key)
        })
    }
}
