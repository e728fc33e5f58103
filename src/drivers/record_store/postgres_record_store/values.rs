//! Converts between [`Value`] and PostgreSQL's binary format.

use std::error::Error;
use std::fmt;

use bytes::BytesMut;
use nexus_kernel::ports::record_store::Value;
use tokio_postgres::types::{FromSql, IsNull, ToSql, Type, to_sql_checked};

type Converted<T> = Result<T, Box<dyn Error + Sync + Send>>;

/// The type that a parameter is declared with. The server infers the type of a NULL.
pub(super) fn type_of(value: &Value) -> Type {
    match value {
        Value::Null => Type::UNKNOWN,
        Value::Integer(_) => Type::INT8,
        Value::Real(_) => Type::FLOAT8,
        Value::Text(_) => Type::TEXT,
        Value::Blob(_) => Type::BYTEA,
    }
}

/// A parameter that was declared with [`type_of`].
pub(crate) struct Parameter<'a>(pub &'a Value);

/// The client logs parameters at the debug level, and they may be secrets.
impl fmt::Debug for Parameter<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(type_of(self.0).name())
    }
}

impl ToSql for Parameter<'_> {
    fn to_sql(&self, declared: &Type, out: &mut BytesMut) -> Converted<IsNull> {
        match self.0 {
            Value::Null => Ok(IsNull::Yes),
            Value::Integer(integer) => integer.to_sql_checked(declared, out),
            Value::Real(real) => real.to_sql_checked(declared, out),
            Value::Text(text) => text.to_sql_checked(declared, out),
            Value::Blob(bytes) => bytes.to_sql_checked(declared, out),
        }
    }

    fn accepts(_: &Type) -> bool {
        true
    }

    to_sql_checked!();
}

/// A column of a result. A boolean becomes 0 or 1, as in SQLite.
pub(crate) struct Column(pub Value);

impl FromSql<'_> for Column {
    fn from_sql(kind: &Type, raw: &[u8]) -> Converted<Column> {
        Ok(Column(match *kind {
            Type::BOOL => Value::Integer(bool::from_sql(kind, raw)?.into()),
            Type::INT2 => Value::Integer(i16::from_sql(kind, raw)?.into()),
            Type::INT4 => Value::Integer(i32::from_sql(kind, raw)?.into()),
            Type::INT8 => Value::Integer(i64::from_sql(kind, raw)?),
            Type::FLOAT4 => Value::Real(f32::from_sql(kind, raw)?.into()),
            Type::FLOAT8 => Value::Real(f64::from_sql(kind, raw)?),
            Type::TEXT | Type::VARCHAR | Type::BPCHAR | Type::NAME => Value::Text(String::from_sql(kind, raw)?),
            Type::BYTEA => Value::Blob(raw.to_vec()),
            Type::VOID => Value::Null,
            _ => {
                return Err(
                    format!("the type {kind} is not supported: cast it to bigint, float8, text or bytea").into()
                );
            }
        }))
    }

    fn from_sql_null(_: &Type) -> Converted<Column> {
        Ok(Column(Value::Null))
    }

    fn accepts(_: &Type) -> bool {
        true
    }
}
