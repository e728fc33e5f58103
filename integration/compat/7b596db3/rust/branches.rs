//! Tries a change in a branch, merges it, and takes it back with a snapshot: `branches DATA_DIR`.

use std::error::Error;

use nexus::Fs;
use nexus::snapshots::{MergeOptions, PathFilter};

pub(crate) fn main() -> Result<(), Box<dyn Error>> {
    let fs = Fs::open(std::env::args_os().nth(1).ok_or("usage: branches DATA_DIR")?)?;
    fs.create_dir_all("site")?;
    fs.write("site/index.html", "Hello")?;
    fs.create_snapshot("site", "published")?;

    fs.create_branch("site", "redesign")?;
    let branch = fs.open_branch("redesign")?;
    branch.write("index.html", "Hello, world")?;
    branch.write("style.css", "")?;
    branch.close()?;
    for change in fs.diff("redesign", &PathFilter::default())?.changes {
        println!("{:?} {}", change.status, change.path.display());
    }

    if let Some(conflict) = fs.merge("redesign", &MergeOptions::default())?.conflicts.first() {
        return Err(format!("{}: {}", conflict.path.display(), conflict.kind).into());
    }
    fs.remove_branch("redesign")?;
    println!("merged: {}", fs.read_to_string("site/index.html")?);

    fs.restore_snapshot("published")?;
    fs.remove_snapshot("published")?;
    println!("restored: {}", fs.read_to_string("site/index.html")?);
    Ok(fs.close()?)
}
