//! [`Call`], and the macros that declare its constructors.

use nexus_errors::{CodedError, CodedResult, error};

use crate::reply::Reply;
use crate::request::Request;

/// A request whose reply is a `T`.
#[derive(Debug)]
pub struct Call<T> {
    /// What is sent.
    pub request: Request,
    /// Extracts the result. It fails if the reply is of another kind.
    pub read: fn(Reply) -> CodedResult<T>,
}

/// The error for a reply that does not belong to its request.
pub fn unexpected(reply: &Reply) -> CodedError {
    let reply = serde_json::to_value(reply).unwrap_or_default();
    error!(
        Protocol,
        "unexpected reply {} from the daemon: does `nexus-fuse status` show another version than {}?",
        reply.get("is").unwrap_or(&reply),
        env!("CARGO_PKG_VERSION")
    )
}

/// [`Reply`], or one of the enums that are nested in it.
pub(crate) trait Answer: Sized {
    fn from_reply(reply: Reply) -> CodedResult<Self>;
    fn into_reply(self) -> Reply;
}

impl Answer for Reply {
    fn from_reply(reply: Reply) -> CodedResult<Reply> {
        Ok(reply)
    }

    fn into_reply(self) -> Reply {
        self
    }
}

/// Makes a function that reads a reply as an `$Answer` that matches a pattern, or else as one of the `records!`.
macro_rules! reader {
    ($Answer:ident, $Record:ty) => {
        <$Record>::read
    };
    ($Answer:ident, $Output:ty, $pattern:pat => $value:expr) => {
        |reply| match <$Answer as Answer>::from_reply(reply)? {
            $pattern => Ok($value),
            other => Err(unexpected(&other.into_reply())),
        }
    };
}

/// Declares constructors, each as `name = Variant { fields } -> Output, reply => output;`. If the output is one of
/// the `records!`, its type is enough.
macro_rules! calls {
    ($Request:ident -> $Answer:ident: $(
        $(#[$attribute:meta])*
        $name:ident = $Variant:ident $({ $($field:ident: $type:ty),* })?
            -> $Output:ty $(, $pattern:pat => $value:expr)?;
    )*) => {$(
        #[doc = concat!("Asks for [`", stringify!($Request), "::", stringify!($Variant), "`].")]
        $(#[$attribute])*
        pub fn $name($($($field: $type),*)?) -> Call<$Output> {
            let request = $Request::$Variant $({ $($field),* })?;
            Call { request: request.into(), read: reader!($Answer, $Output $(, $pattern => $value)?) }
        }
    )*};
}

/// Declares a struct with the name and the fields of a variant, for each reply that has several fields.
macro_rules! records {
    ($($(#[$attribute:meta])* $Answer:ident::$Variant:ident { $($field:ident: $type:ty),* })*) => {$(
        #[doc = concat!("The fields of [`", stringify!($Answer), "::", stringify!($Variant), "`].")]
        #[derive(Debug)]
        $(#[$attribute])*
        #[allow(missing_docs, reason = "the variant documents the fields")]
        pub struct $Variant {
            $(pub $field: $type),*
        }

        impl $Variant {
            /// Extracts the fields. It fails if the reply is of another kind.
            pub fn read(reply: Reply) -> nexus_errors::CodedResult<$Variant> {
                let read = reader!($Answer, $Variant, $Answer::$Variant { $($field),* } => $Variant { $($field),* });
                read(reply)
            }
        }
    )*};
}

pub(super) use {calls, reader, records};
