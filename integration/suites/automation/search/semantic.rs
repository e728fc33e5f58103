//! Semantic search, on SQLite with sqlite-vec and on PostgreSQL with pgvector.

use std::fs;
use std::io::{BufRead, BufReader};
use std::process::Stdio;

use nexus_harness::case::Case;
use nexus_harness::failure::{Check, During, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::scratch::Scratch;
use nexus_harness::servers::Postgres;
use nexus_harness::tool::{Tool, wait_until, without_credentials};

use super::endpoint::{Endpoint, Fault, KEY, State};
use super::{comes_to_find, finds, metric, paths, search};
use crate::services::TIMEOUT;
use crate::services::fixture::{RECORD_STORE, Volume};

/// Relative to the tools' root directory.
const PGVECTOR: &str = "pgvector";
const MODEL: &str = "embeddings/model";
const PACKAGES: &str = "embeddings/packages";

/// Files, each with a query that has none of its words.
const DOCUMENTS: [(&str, &str, &str); 5] = [
    (
        "lease",
        "Either party may terminate this agreement with ninety days written notice.",
        "how do I cancel my contract",
    ),
    ("pets", "Puppies need vaccinations and daily walks.", "caring for a young dog"),
    ("recipe", "Knead the dough, let it rise, then put the loaf into a hot oven.", "baking bread"),
    ("outage", "The database server crashed overnight because its disk was full.", "storage failure incident"),
    ("travel", "Our flight to Tokyo departs from gate twelve at noon.", "airplane trip Japan"),
];

pub fn cases() -> Vec<Case> {
    let (has_pgvector, has_model) = (|lab: &Lab| lab.needs_tool(PGVECTOR), |lab: &Lab| lab.needs_tool(MODEL));
    vec![
        Case::new("semantic search on SQLite, and with a failing endpoint", |lab| {
            let (volume, endpoint) = (Volume::new(lab)?, Endpoint::start()?);
            ranks(&volume, &endpoint)?;
            faults(volume, &endpoint)
        }),
        Case::new("semantic search on PostgreSQL needs pgvector", |lab| on_postgres(lab, without_and_with_pgvector))
            .requires(has_pgvector),
        Case::new("semantic search with a real model on SQLite", |lab| real_model(lab, Volume::new(lab)?))
            .requires(has_model)
            .long(),
        Case::new("semantic search with a real model on PostgreSQL", |lab| {
            on_postgres(lab, |volume, _| real_model(lab, volume))
        })
        .requires(has_model)
        .requires(has_pgvector)
        .long(),
    ]
}

/// Runs `body` with a copy of the server that has pgvector. The server's user may be unable to reach the original.
fn on_postgres(lab: &Lab, body: impl FnOnce(Volume, &Scratch) -> Check) -> Check {
    let copy = Scratch::new(&lab.scratch, "pgvector")?;
    let parts = ["bin", "lib", "share"].map(|part| lab.tools.with_file_name(PGVECTOR).join(part));
    Tool::new("cp").arg("-a").args(parts).arg(copy.path()).ok()?;
    let postgres = Postgres::start_from(&copy.path().join("bin"))?;
    body(Volume::with(lab, |mount| mount.with_variable(RECORD_STORE, &postgres.url()))?, &copy)
}

fn without_and_with_pgvector(volume: Volume, installation: &Scratch) -> Check {
    let (control, endpoint) = (installation.path().join("share/extension/vector.control"), Endpoint::start()?);
    let content = fs::read(&control)?;
    fs::remove_file(&control)?;
    volume.refuses(&configure(&volume, &endpoint, "plain")?, "vectors need pgvector")?;
    fs::write(&control, content)?;
    ranks(&volume, &endpoint)?;
    volume.finish()
}

/// Returns the command that sets the endpoint.
fn configure(volume: &Volume, endpoint: &Endpoint, model: &str) -> Check<String> {
    let file = volume.outside("key");
    fs::write(&file, format!("\u{feff}{KEY}\r\n"))?;
    Ok(format!("index embeddings --url http://{}/v1 --model {model} --key-file {}", endpoint.address, file.display()))
}

fn ranks(volume: &Volume, endpoint: &Endpoint) -> Check {
    volume.root.sh("mkdir -p docs/{open,secret}; cd docs; echo indigestible > open/rejected
        for name in {1..40}; do echo cat number $name > secret/$name; done
        echo a cat on a ship > open/pets; { seq 600; echo; echo the ship; } > open/sea")?;
    volume.all(&["index add docs", "user add bob", "grant bob viewer docs/open"])?;
    volume.refuses(&format!("index embeddings --url http://{}/v1 --model plain", endpoint.address), "401")?;
    volume.all(&[&configure(volume, endpoint, "plain")?, "index wait --semantic"])?;
    finds(volume, "--semantic kitten --limit 2", &["docs/secret/1", "docs/secret/10"])?;
    finds(volume, "--semantic boat --limit 2", &["docs/open/sea", "docs/open/pets"])?;
    let found = paths(volume, search(volume, "--semantic kitten --limit 1").env("NEXUS_TOKEN", volume.token("bob")?))?;
    ensure!(found == ["docs/open/pets"], "bob finds {found:?}");

    endpoint.state().texts.clear();
    volume.root.sh("mv docs/open docs/moved; echo and bread >> docs/moved/sea")?;
    volume.ok("index wait --semantic")?;
    let sent = std::mem::take(&mut endpoint.state().texts);
    let is_new = |text: &String| text.ends_with("and bread") || ["indigestible", "Hello"].contains(&&**text);
    ensure!(sent.iter().all(is_new), "unchanged passages were embedded again: {sent:?}");
    finds(volume, "--semantic loaf --limit 1", &["docs/moved/sea"])?;

    volume.all(&[&configure(volume, endpoint, "reversed")?, "index wait --semantic"])?;
    finds(volume, "--semantic kitten --limit 1", &["docs/secret/1"])?;
    volume.prints("index embeddings", &["reversed", "/v1/embeddings"])?;
    volume.ok("index embeddings --off")?;
    volume.refuses("search --semantic kitten", "needs an endpoint")
}

fn faults(mut volume: Volume, endpoint: &Endpoint) -> Check {
    let configure = configure(&volume, endpoint, "plain")?;
    volume.all(&[&format!("{configure} --timeout 10m"), "index wait --semantic"])?;
    let failures = metric(&volume, "nexus_embedding_failures_total")?;
    endpoint.state().fault = Fault::Hangup;
    volume.root.write("docs/new", "fresh bread")?;
    for (fault, message) in [
        (Fault::Hangup, "the embeddings endpoint failed"),
        (Fault::Redirect, "307"),
        (Fault::NotJson, "not a list of embeddings"),
        (Fault::WrongLength, "5 numbers instead of 4"),
        (Fault::Endless, "too large"),
    ] {
        endpoint.state().fault = fault;
        volume.refuses("index wait --semantic", message).during(format!("{fault:?}"))?;
        volume.refuses("search --semantic loaf", message).during(format!("{fault:?}"))?;
    }
    volume.prints("index ls", &["failing, 1 file to embed"])?;
    wait_until("all failures are counted", TIMEOUT, || {
        Ok(metric(&volume, "nexus_embedding_failures_total")? >= failures + 10)
    })?;

    // A request that hangs delays neither keyword search nor the daemon's exit.
    *endpoint.state() = State { fault: Fault::Silence, ..State::default() };
    volume.ok("index wait")?;
    wait_until("a request hangs", TIMEOUT, || Ok(!endpoint.state().texts.is_empty()))?;
    volume.root.write("docs/newer", "meanwhile")?;
    comes_to_find(&volume, "meanwhile", &["docs/newer"])?;
    volume.refuses(&format!("{configure} --timeout 1s"), "did not answer within 1 s")?;
    endpoint.state().fault = Fault::None;
    volume.restart()?;
    comes_to_find(&volume, "--semantic loaf --limit 1", &["docs/new"])?;

    let shown = [volume.ok("index embeddings --json")?, volume.ok("log")?, volume.stored_text()?, volume.mount.log()?];
    ensure!(!shown.concat().contains(KEY), "the key is shown or stored");
    volume.finish()
}

fn real_model(lab: &Lab, volume: Volume) -> Check {
    let mut command = without_credentials("python3");
    command.args(["-c", include_str!("model.py")]).arg(lab.tools.with_file_name(MODEL));
    command.env("PYTHONPATH", lab.tools.with_file_name(PACKAGES)).stdin(Stdio::piped()).stdout(Stdio::piped());
    let (mut server, mut port) = (command.spawn()?, String::new());
    let checked = (|| {
        server.stdout.take().map(|output| BufReader::new(output).read_line(&mut port)).transpose()?;
        DOCUMENTS.iter().try_for_each(|(name, text, _)| volume.root.write(&format!("docs/{name}"), text))?;
        let configure = format!("index embeddings --url http://127.0.0.1:{}/v1/embeddings --model minilm", port.trim());
        volume.all(&["index add docs", &configure, "index wait --semantic"])?;
        DOCUMENTS.iter().try_for_each(|(name, _, query)| {
            let file = format!("docs/{name}");
            ensure!(!paths(&volume, search(&volume, query))?.contains(&file), "{query:?} shares a word with {file}");
            finds(&volume, &format!("--semantic --limit 1 {query}"), &[&file])
        })
    })();
    // This closes its standard input.
    server.wait()?;
    checked.and_then(|()| volume.finish())
}
