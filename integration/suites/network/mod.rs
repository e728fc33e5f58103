//! An S3 store behind a faulty network, which delays, corrupts, truncates or drops traffic and counts requests.
//!
//! Whatever the network does, no data may be lost or read wrongly, and the request counts in `status` must match what a
//! provider would bill.

mod bills;
mod corruption;
mod crash;
mod database;
mod fixture;
mod hard;
mod providers;
mod quirky;
mod request_counts;
mod requests;
mod site;
mod slow;
mod unreachable;

use nexus_harness::case::{Case, Invariant};

use crate::clouds::emulator::Cloud;
use site::Owner;

/// The cases of this suite.
pub fn cases() -> Vec<Case> {
    let mut cases = vec![
        Case::new("reported request counts match the traffic", request_counts::bill).alone(),
        Case::new("a cold tar of small files fetches whole objects", request_counts::cold_tar),
        Case::new("an overwritten image is fetched in few requests", request_counts::aged_image),
        Case::new("a slow link causes no timeouts", slow::slow_link).long(),
        Case::new("the store is unreachable at mount", unreachable::at_mount).long().alone(),
        Case::new("unmounting while the store is unreachable", unreachable::at_unmount),
        Case::new("killed during slow uploads", crash::killed_during_uploads).long(),
        Case::new("killed during gc", crash::killed_during_gc).long(),
        Case::new("corrupted responses", corruption::wrong_bytes).proves(Invariant(8)),
        Case::new("truncated responses", corruption::truncated),
        Case::new("provider with unquoted ETags", providers::unquoted_etags),
        Case::new("provider without conditional writes", providers::no_conditional_writes),
        Case::new("provider that throttles", providers::throttling),
        Case::new("provider of an attached bucket", providers::attached),
        Case::new("provider that ignores conditions", providers::ignored_conditions),
        Case::new("provider with archived and compressed objects", providers::archived_gzip),
        Case::new("provider attached in a slim container", providers::in_container),
        Case::new("a slow uplink is waited for despite a broken connection", slow::broken_connection).long(),
        Case::new("a slow uplink is waited for by members with and without access", slow::members).heavy().long(),
        Case::new("a short outage that a check has noticed fails no write", slow::short_outage).long(),
        Case::new("one member scrubs a zone's bucket", bills::one_scrubber).heavy(),
        Case::new("PostgreSQL outlasts an outage, and loses no commit with its machine", database::without_loss),
        Case::new("PostgreSQL commits locally, and is restored to an earlier commit", database::local_commits).long(),
    ];
    for owner in [Owner::Volume, Owner::Zone] {
        let of_owner = [
            Case::new(format!("{owner}: refused deletions stop no upload"), move |lab| {
                bills::refused_deletions(lab, owner)
            }),
            Case::new(format!("{owner}: versioning is reported until a rule expires versions"), move |lab| {
                bills::versioning(lab, owner)
            })
            .requires(|lab| Cloud::Minio.needs_server(lab)),
            Case::new(format!("{owner}: a hard mount waits for its store"), move |lab| hard::waits(lab, owner)),
            Case::new(format!("{owner}: an uplink of 1.6 Mbit/s fails no write"), move |lab| {
                slow::full_objects(lab, owner)
            })
            .long(),
        ];
        cases.extend(of_owner.map(|case| case.heavy_if(owner == Owner::Zone)));
    }
    cases
}
