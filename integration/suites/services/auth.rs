//! API tokens and OpenID Connect.

use nexus_harness::case::Case;
use nexus_harness::failure::{Check, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::tool::{Tool, wait_until};

use super::TIMEOUT;
use super::events::text;
use super::fixture::{Volume, refuses};

/// How many failed attempts a source may make at once.
const BURST: usize = 10;

pub fn cases() -> Vec<Case> {
    vec![
        Case::new("a token works until it expires or is revoked, and is kept nowhere", tokens),
        Case::new("failed attempts are logged and rate-limited", rate_limit),
        Case::new("only a valid token of a known OIDC provider is accepted", oidc),
    ]
}

fn tokens(lab: &Lab) -> Check {
    let volume = Volume::with(lab, |mount| mount.with_arguments(&["--log", "debug"]))?;
    volume.all(&["user add bob", "user add eve"])?;
    let (brief, kept, orphan) =
        (volume.token("bob --ttl 1s")?, volume.token("bob --label laptop --no-pin")?, volume.token("eve")?);
    let created = volume.json("token create bob")?;
    let revoked = text(&created, "/secret");

    std::fs::write(volume.outside("token"), format!("{kept}\n"))?;
    let from_file = volume.command(["whoami"]).env("NEXUS_TOKEN_FILE", volume.outside("token"));
    for command in [from_file, volume.with_token(revoked, "whoami")] {
        let identity = command.ok()?;
        ensure!(identity == "user:bob (agent)\n", "whoami prints {identity:?}");
    }
    volume.ok(&format!("token revoke {}", text(&created, "/token/id")))?;
    refuses(volume.with_token(revoked, "whoami"), "revoked")?;
    refuses(volume.with_token(&format!("{kept}x"), "whoami"), "unknown")?;
    volume.all(&["user rm eve", "user add eve"])?;
    refuses(volume.with_token(&orphan, "whoami"), "unknown")?;
    // A secret given in the place of an id must not be recorded either.
    volume.refuses(&format!("token revoke {kept}"), "no token with that id")?;
    wait_until("the token expires", TIMEOUT, || {
        Ok(volume.with_token(&brief, "whoami").run()?.err.contains("expired"))
    })?;

    let places = [
        ("the audit log", volume.ok("log")?),
        ("token ls", volume.ok("token ls --json")?),
        ("the daemon's log", volume.mount.log()?),
        ("the record store", volume.stored_text()?),
    ];
    for (place, content) in places {
        ensure!(place.ends_with("log") || content.contains("laptop"), "{place} lacks the token's label");
        for secret in [&brief, &kept, &orphan, revoked] {
            // The start of a token is its public id, and a public pin may follow it.
            let secret = secret.split('.').next().unwrap_or(secret);
            let end = secret.get(secret.len().saturating_sub(20)..).unwrap_or(secret);
            ensure!(!content.contains(end), "{place} holds a secret");
        }
    }
    volume.finish()
}

fn rate_limit(lab: &Lab) -> Check {
    let volume = Volume::new(lab)?;
    volume.ok("user add bob")?;
    let (token, mut failures) = (volume.token("bob")?, 0);
    // On a slow machine, the allowance grows meanwhile.
    while !volume.with_token("wrong", "whoami").run()?.err.contains("too many failed attempts") {
        failures += 1;
        ensure!(failures < 3 * BURST, "{failures} attempts were not limited");
    }
    ensure!(failures >= BURST, "only {failures} attempts were allowed");
    let logged = volume.events("--op login-failed")?.len();
    ensure!(logged == failures, "{logged} of {failures} failures are logged");
    volume.with_token(&token, "whoami").ok()?;
    volume.finish()
}

fn oidc(lab: &Lab) -> Check {
    let volume = Volume::new(lab)?;
    let program = Tool::python(include_str!("oidc.py")).arg(&lab.binary).arg(&volume.root.0);
    program.within(volume.scratch.subdir("keys")?).ok()?;
    volume.finish()
}
