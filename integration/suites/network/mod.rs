//! Content in an S3 server behind a network that is slow, changes bytes, cuts answers or is not there,
//! and that counts what passes. What must hold: nothing is lost and nothing wrong is read, whatever the
//! network does, and what `status` tells of requests is what was paid for.

mod corruption;
mod crash;
mod fixture;
mod providers;
mod proxy;
mod quirky;
mod request_counts;
mod requests;
mod slow;
mod unreachable;

use nexus_harness::report::Case;

/// Cases that run at a time: they wait for the network most of the time.
pub const LANES: usize = 2;

/// All cases.
pub fn cases() -> Vec<Case> {
    vec![
        Case::new("the bill is what passed", request_counts::bill).alone(),
        Case::new("a slow line takes its time", slow::slow_line),
        Case::new("store away at mount", unreachable::away_at_mount),
        Case::new("unmounting while the store is away", unreachable::unmounted_away),
        Case::new("killed during slow uploads", crash::killed_during_uploads),
        Case::new("killed during gc", crash::killed_during_gc),
        Case::new("wrong bytes", corruption::wrong_bytes),
        Case::new("answers that are cut short", corruption::cut_short),
        Case::new("provider with unquoted ETags", providers::unquoted_etags),
        Case::new("provider without conditional writes", providers::no_conditional_writes),
        Case::new("provider that throttles", providers::throttling),
        Case::new("provider of an attached bucket", providers::attached),
    ]
}
