pub(crate) mod cache;
pub(crate) mod format;
pub(crate) mod inline;
