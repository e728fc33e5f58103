//! Services: optional components that are loaded and unloaded while a volume is open. They depend only on the kernel
//! crate, never on a particular driver or kind of zone.

#[cfg(feature = "builtin")]
pub mod api;
mod registry;
mod usage_log;

pub use registry::{Context, Service, ServiceRegistry};
pub use usage_log::UsageLog;
