//! Deprecated aliases that keep the names of released versions compiling.

/// Glob-exported from the module of the same name.
pub(crate) mod object_store {
    #[cfg(feature = "codec")]
    #[deprecated(note = "use `TransformStore`")]
    #[doc(hidden)]
    pub type CodedStore = crate::object_store::TransformStore;

    #[deprecated(note = "use `ObjectPrefetcher`")]
    #[doc(hidden)]
    pub type ObjectsRead = crate::object_store::ObjectPrefetcher;

    #[deprecated(note = "use `ObjectReader`")]
    #[doc(hidden)]
    pub type ObjectRead = crate::object_store::ObjectReader;
}
