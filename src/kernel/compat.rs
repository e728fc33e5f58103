//! Deprecated aliases that keep the paths and names of released versions compiling.
//!
//! Each module here is glob-exported from the module of the same name. Renamed items are type aliases where possible,
//! because only those make the compiler warn. Traits, functions, constants and tuple structs are re-exported.

pub(crate) mod root {

    #[deprecated(note = "use `ports::write_behind`")]
    #[doc(hidden)]
    pub mod behind {
        pub use crate::ports::write_behind::*;
    }

    #[deprecated(note = "use `util::block_on`")]
    #[doc(hidden)]
    pub mod block_on {
        pub use crate::util::block_on::*;
    }

    #[deprecated(note = "use `ports::cache_store`")]
    #[doc(hidden)]
    pub mod cache_store {
        pub use crate::ports::cache_store::*;
    }

    #[deprecated(note = "use `util::checksum`")]
    #[doc(hidden)]
    pub mod checksum {
        pub use crate::util::checksum::*;
    }

    #[deprecated(note = "use `ports::clock`")]
    #[doc(hidden)]
    pub mod clock {
        pub use crate::ports::clock::*;
    }

    #[deprecated(note = "use `ports::content`")]
    #[doc(hidden)]
    pub mod content {
        pub use crate::ports::content::*;
    }

    #[deprecated(note = "use `query::coverage`")]
    #[doc(hidden)]
    pub mod coverage {
        pub use crate::query::coverage::*;
    }

    #[deprecated(note = "use `ports::direct_zone`")]
    #[doc(hidden)]
    pub mod direct_zone {
        pub use crate::ports::direct_zone::*;
    }

    #[deprecated(note = "use `ports::disk`")]
    #[doc(hidden)]
    pub mod disk {
        pub use crate::ports::disk::*;
    }

    #[deprecated(note = "use `util::failpoint`")]
    #[doc(hidden)]
    pub mod failpoint {
        pub use crate::util::failpoint::*;
    }

    #[deprecated(note = "use `util::interrupt`")]
    #[doc(hidden)]
    pub mod interrupt {
        pub use crate::util::interrupt::*;
    }

    #[deprecated(note = "use `ports::lock_sessions`")]
    #[doc(hidden)]
    pub mod locks {
        pub use crate::ports::lock_sessions::*;
    }

    #[deprecated(note = "use `ports::metastore`")]
    #[doc(hidden)]
    pub mod metastore {
        pub use crate::ports::metastore::*;
    }

    #[deprecated(note = "use `model::Name`")]
    #[doc(hidden)]
    pub mod name {
        pub use crate::model::Name;
    }

    #[deprecated(note = "use `ports::object_store`")]
    #[doc(hidden)]
    pub mod object_store {
        pub use crate::ports::object_store::*;
    }

    #[deprecated(note = "use `query::overlay`")]
    #[doc(hidden)]
    pub mod overlay {
        pub use crate::query::overlay::*;
    }

    #[deprecated(note = "use `util::stream_detector`")]
    #[doc(hidden)]
    pub mod readers {
        pub use crate::util::stream_detector::*;
    }

    #[deprecated(note = "use `ports::record_store`")]
    #[doc(hidden)]
    pub mod record_store {
        pub use crate::ports::record_store::*;
    }

    #[deprecated(note = "use `query::scan`")]
    #[doc(hidden)]
    pub mod scan {
        pub use crate::query::scan::*;
    }

    #[deprecated(note = "use `util::text`")]
    #[doc(hidden)]
    pub mod text {
        pub use crate::util::text::*;
    }

    #[deprecated(note = "use `ports::zone`")]
    #[doc(hidden)]
    pub mod zone {
        pub use crate::ports::zone::*;
    }
}
