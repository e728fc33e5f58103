//! An S3 store behind a faulty network, which delays, corrupts, truncates or drops traffic and counts requests.
//!
//! Whatever the network does, no data may be lost or read wrongly, and the request counts in `status` must match what a
//! provider would bill.

mod corruption;
mod crash;
mod fixture;
mod providers;
mod quirky;
mod request_counts;
mod requests;
mod slow;
mod unreachable;

use nexus_harness::case::Case;

/// The cases of this suite.
pub fn cases() -> Vec<Case> {
    vec![
        Case::new("reported request counts match the traffic", request_counts::bill).alone(),
        Case::new("a cold tar of small files fetches whole objects", request_counts::cold_tar),
        Case::new("a slow link causes no timeouts", slow::slow_link).long(),
        Case::new("the store is unreachable at mount", unreachable::at_mount).long().alone(),
        Case::new("unmounting while the store is unreachable", unreachable::at_unmount),
        Case::new("killed during slow uploads", crash::killed_during_uploads).long(),
        Case::new("killed during gc", crash::killed_during_gc).long(),
        Case::new("corrupted responses", corruption::wrong_bytes),
        Case::new("truncated responses", corruption::truncated),
        Case::new("provider with unquoted ETags", providers::unquoted_etags),
        Case::new("provider without conditional writes", providers::no_conditional_writes),
        Case::new("provider that throttles", providers::throttling),
        Case::new("provider of an attached bucket", providers::attached),
        Case::new("provider that ignores conditions", providers::ignored_conditions),
        Case::new("provider with archived and compressed objects", providers::archived_gzip),
        Case::new("provider attached in a slim container", providers::in_container),
    ]
}
