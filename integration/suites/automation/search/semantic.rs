//! Semantic search, on SQLite with sqlite-vec and on PostgreSQL with pgvector.

use std::fs;
use std::io::{BufRead, BufReader};
use std::process::Stdio;

use nexus_harness::case::Case;
use nexus_harness::failure::{Check, During, ensure};
use nexus_harness::lab::Lab;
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
            let (mut volume, endpoint) = (Volume::new(lab)?, Endpoint::start()?);
            ranks(&mut volume, &endpoint, &Volume::sql)?;
            faults(volume, &endpoint)
        }),
        Case::new("semantic search gets past long passages and a rate limit, at an Azure address", limits),
        Case::new("semantic search on PostgreSQL needs pgvector", on_postgres).requires(has_pgvector),
        Case::new("semantic search with a real model on SQLite", |lab| real_model(lab, Volume::new(lab)?))
            .requires(has_model)
            .long(),
        Case::new("semantic search with a real model on PostgreSQL", |lab| {
            let postgres = start_postgres(lab)?;
            real_model(lab, Volume::with(lab, |mount| mount.with_variable(RECORD_STORE, &postgres.url()))?)
        })
        .requires(has_model)
        .requires(has_pgvector)
        .long(),
    ]
}

/// The server's user may be unable to reach the link that leads to the installation.
fn start_postgres(lab: &Lab) -> Check<Postgres> {
    Postgres::start_from(&lab.tools.with_file_name(PGVECTOR).canonicalize()?.join("bin"))
}

/// Nexus's role is no superuser, so it cannot create the extension.
fn on_postgres(lab: &Lab) -> Check {
    let (postgres, endpoint) = (start_postgres(lab)?, Endpoint::start()?);
    let psql = lab.tools.with_file_name(PGVECTOR).join("bin/psql");
    let as_superuser = |statements: &str| Tool::new(&psql).args(["-X", &postgres.url(), "-c", statements]).ok();
    as_superuser(&format!("CREATE USER plain PASSWORD '{}'; GRANT ALL ON SCHEMA public TO plain", Postgres::PASSWORD))?;
    let mut volume =
        Volume::with(lab, |mount| mount.with_variable(RECORD_STORE, &postgres.url().replace("//nexus:", "//plain:")))?;
    volume.refuses(&configure(&volume, &endpoint, "plain")?, "run CREATE EXTENSION vector")?;
    as_superuser("CREATE EXTENSION vector")?;
    ranks(&mut volume, &endpoint, &|_, statements| as_superuser(statements).map(drop))?;
    volume.finish()
}

/// Returns the command that sets the endpoint.
fn configure(volume: &Volume, endpoint: &Endpoint, model: &str) -> Check<String> {
    let file = volume.outside("key");
    fs::write(&file, format!("\u{feff}{KEY}\r\n"))?;
    Ok(format!("index embeddings --url http://{}/v1 --model {model} --key-file {}", endpoint.address, file.display()))
}

fn ranks(volume: &mut Volume, endpoint: &Endpoint, sql: &dyn Fn(&Volume, &str) -> Check) -> Check {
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

    volume.root.sh("rm -r docs/secret docs/moved/sea")?;
    volume.ok("index wait")?;
    volume.restart()?;
    let fails_unless_one =
        "CREATE TEMP TABLE t (n bigint CHECK (n = 1)); INSERT INTO t SELECT count(*) FROM search_vectors";
    wait_until("the unused vectors are deleted", TIMEOUT, || Ok(sql(volume, fails_unless_one).is_ok()))?;
    finds(volume, "--semantic kitten", &["docs/moved/pets"])?;
    volume.prints("index embeddings", &["reversed", "/v1/embeddings"])?;
    volume.ok("index embeddings --off")?;
    volume.refuses("search --semantic kitten", "needs an endpoint")
}

fn limits(lab: &Lab) -> Check {
    let volume = Volume::new(lab)?;
    let endpoint = Endpoint::start()?;
    endpoint.state().fault = Fault::RateLimit;
    volume.root.sh("mkdir docs; cd docs; { printf ship; printf ',1%.0s' {1..450}; } >figures
        for name in {1..9}; do echo cat number $name >$name; done; echo bread >last")?;
    let configure = configure(&volume, &endpoint, "plain")?;
    volume.refuses(&configure.replace("/v1", "/v1?key=secret"), "invalid URL")?;
    volume.all(&[
        "index add docs",
        "index wait",
        &configure.replace("/v1", "/v1?api-version=1"),
        "index wait --semantic",
    ])?;
    finds(&volume, "--semantic boat --limit 1", &["docs/figures"])?;
    finds(&volume, "--semantic loaf --limit 1", &["docs/last"])?;
    volume.finish()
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
    volume.await_conditions(&["index_stalled warning"])?;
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
