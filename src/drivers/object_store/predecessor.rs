//! [`Predecessor`]: the condition under which a zone claims a store.

/// The claim that a zone may replace with its own.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Predecessor {
    /// None: the prefix must be unclaimed.
    Nobody,
    /// Any claim of this owner.
    Owner(String),
    /// A claim of the same zone, with one of these tokens.
    Tokens(Vec<String>),
}
