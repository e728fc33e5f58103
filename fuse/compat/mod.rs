//! Deprecated aliases that keep the released names of this crate's public items compiling.

pub(crate) mod adapter;
pub(crate) mod attach;

#[deprecated(note = "use `control::FailedZoneStatus`")]
#[doc(hidden)]
pub type ClosedView = crate::control::FailedZoneStatus;

#[deprecated(note = "use `control::UnjoinedZone`")]
#[doc(hidden)]
pub type ElsewhereView = crate::control::UnjoinedZone;

#[deprecated(note = "use `control::ZoneRequest`")]
#[doc(hidden)]
pub type ZoneAsk = crate::control::ZoneRequest;

#[deprecated(note = "use `control::SharedZoneStatus`")]
#[doc(hidden)]
pub type ZoneView = crate::control::SharedZoneStatus;
