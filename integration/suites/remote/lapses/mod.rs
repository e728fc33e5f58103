//! No rule or credential lapses, or comes back, without a report (I33).

use nexus_harness::case::{Case, Invariant};
use nexus_harness::lab::Lab;

use super::workspaces::run_script;

const SCRIPTS: [&str; 2] = [include_str!("rules.sh"), include_str!("credentials.sh")];

pub fn cases(_: &Lab) -> Vec<Case> {
    let case = |name: &str, test: &'static str| {
        Case::new(format!("lapses: {name}"), move |lab| run_script(lab, &SCRIPTS, test))
    };
    vec![
        case("an admin's guards outlast her, also across a crash", "departed_admin").proves(Invariant(33)),
        case("a restore brings grants back, and a move is reported", "restored_folder"),
        case("rules and grants follow a restored zone", "restored_zone").heavy(),
        case("a hanging guard holds up only its own files", "hanging_guard"),
        case("a new user inherits nothing from a leaver", "reused_name"),
        case("the log finds grants, moves and agents", "related_events"),
        case("a revoked token takes those of its agents along", "derived_tokens"),
        case("a token's end is announced, and every client takes a new one", "token_renewal"),
        case("a certificate's end is announced, and a new one is taken", "certificate"),
        case("an earlier backup names whom it lets in again", "readmitted"),
    ]
}
