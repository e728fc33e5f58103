//! The code of `docs/guide/library.md`. Its program for runs is `undo_on_failure`.

use std::error::Error;

use nexus::{Fs, VolumeBuilder};

pub(crate) fn main() -> Result<(), Box<dyn Error>> {
    the_library()?;
    other_settings("/srv/data")?;
    serving_a_volume()
}

fn the_library() -> Result<(), Box<dyn Error>> {
    let fs = nexus::Fs::open("/srv/data")?; // or Fs::connect("hub:7421", &token)
    fs.create_dir_all("notes")?;
    fs.write("notes/plan.txt", "first draft")?;
    fs.create_snapshot("notes", "monday")?;
    fs.close()?;
    Ok(())
}

fn other_settings(dir: &str) -> Result<(), Box<dyn Error>> {
    let fs = Fs::from(VolumeBuilder::new(dir)?.memory_limit(1 << 30).open()?);
    Ok(fs.close()?)
}

fn serving_a_volume() -> Result<(), Box<dyn Error>> {
    let server = nexus_server::Standalone::open("/srv/team", "0.0.0.0:7421".parse()?)?;
    let fs = server.fs()?; // the files as a mount shows them, with attached buckets
    fs.write("notes.txt", "hello")?;
    fs.close()?;
    server.close()?;
    Ok(())
}
