//! Three members with the default settings share a real tree, one is replaced, and all are lost and restored.
//!
//! | Variable | Meaning |
//! |---|---|
//! | `NEXUS_TEST_TREE` | The directory whose files are shared. By default they come from /usr and cargo's registry. |
//! | `NEXUS_TEST_FILES` | Their number. The default is 100,000, or all of `NEXUS_TEST_TREE`. |

use std::env;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use nexus_harness::failure::{Check, During, ensure};
use nexus_harness::lab::Lab;
use nexus_harness::tool::Tool;

use super::members::{COUNT, Mode, Setup, Storage};
use super::oracle::list;
use super::work::Work;
use super::zone::Zone;

const DEFAULT_FILES: u64 = 100_000;
/// The machine's larger files are left out, because the run keeps about six copies of the tree.
const DEFAULT_MAX_FILE_BYTES: u64 = 1 << 20;

pub fn run(lab: &Lab) -> Check {
    // The member that is replaced has written the tree, and another backs it up, so all content has to move.
    Zone::live(lab, Setup { mode: Mode::Strong, storage: Storage::Disks { keeper: 1 }, is_tiny: false }, |zone| {
        gather(zone.oracle.root())?;
        zone.step("the tree is copied to member 0", |zone| {
            let copy = Tool::new("cp").arg("-aT").arg(zone.oracle.root()).arg(&zone.members.at(0)?.zone);
            copy.timeout_s(zone.members.setup.timeout().as_secs()).ok().map(drop)
        })?;
        zone.share()?;
        zone.step("each member adds files", |zone| {
            for number in 0..COUNT {
                let directory = PathBuf::from(format!("member{number}"));
                zone.apply(number, &Work::SmallFiles { directory, count: 100, seed: number as u32 })?;
            }
            Ok(())
        })?;
        zone.remount()?;
        zone.replace(0)?;
        zone.restore()?;
        zone.remount()
    })
}

/// Fills the oracle. Sources with too few files are copied several times.
fn gather(oracle: &Path) -> Check {
    let tree = env::var_os("NEXUS_TEST_TREE").map(PathBuf::from);
    let wanted = match env::var("NEXUS_TEST_FILES") {
        Ok(count) => Some(count.parse().during("NEXUS_TEST_FILES must be a number")?),
        Err(_) => tree.is_none().then_some(DEFAULT_FILES),
    };
    let max_file_bytes = if tree.is_some() { u64::MAX } else { DEFAULT_MAX_FILE_BYTES };
    let sources = tree.map_or_else(default_sources, |tree| vec![tree]);
    let mut copier = Copier { max_files: wanted.unwrap_or(u64::MAX), max_file_bytes, files: 0, bytes: 0 };
    for (number, source) in sources.iter().cycle().enumerate() {
        copier.copy(source, &oracle.join(number.to_string())).during(source.display())?;
        ensure!(copier.files > 0, "{} has no files", source.display());
        if wanted.is_none_or(|wanted| copier.files >= wanted) {
            break;
        }
    }
    println!("    {} files with {} MiB from {sources:?}", copier.files, copier.bytes >> 20);
    Ok(())
}

fn default_sources() -> Vec<PathBuf> {
    let cargo = env::var_os("CARGO_HOME").map(PathBuf::from).or_else(|| Some(env::home_dir()?.join(".cargo")));
    let registry = cargo.map(|cargo| cargo.join("registry/src")).filter(|registry| registry.is_dir());
    [PathBuf::from("/usr")].into_iter().chain(registry).collect()
}

/// Copies directories, symbolic links and files, up to a number of files.
struct Copier {
    max_files: u64,
    max_file_bytes: u64,
    files: u64,
    bytes: u64,
}

impl Copier {
    fn copy(&mut self, source: &Path, target: &Path) -> Check {
        fs::create_dir(target)?;
        for (name, kind) in list(source)? {
            if self.files >= self.max_files {
                break;
            }
            let from = source.join(&name);
            let to = target.join(&name);
            if kind.is_dir() {
                self.copy(&from, &to)?;
            } else if kind.is_symlink() {
                symlink(fs::read_link(&from)?, &to)?;
            } else if kind.is_file() && fs::metadata(&from)?.len() <= self.max_file_bytes {
                self.bytes += fs::copy(&from, &to).during(from.display())?;
                self.files += 1;
            }
        }
        Ok(())
    }
}
