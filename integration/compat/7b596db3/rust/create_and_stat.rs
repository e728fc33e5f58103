//! Measures how many empty files one thread creates and stats per second: `create_and_stat DATA_DIR COUNT`.

use std::error::Error;
use std::io;
use std::time::Instant;

use nexus::{Fs, OpenOptions};

pub(crate) fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [data_dir, count] = &arguments[..] else { return Err("usage: create_and_stat DATA_DIR COUNT".into()) };
    let (count, fs): (u32, _) = (count.parse()?, Fs::open(data_dir)?);
    let dir = format!("files-{}", std::process::id());
    fs.create_dir(&dir)?;

    let paths: Vec<String> = (0..count).map(|number| format!("{dir}/{number}")).collect();
    let rate = |call: &dyn Fn(&str) -> io::Result<()>| {
        let start = Instant::now();
        paths.iter().try_for_each(|path| call(path)).map(|()| f64::from(count) / start.elapsed().as_secs_f64())
    };
    let creates = rate(&|path| OpenOptions::new().write(true).create_new(true).open(&fs, path)?.close())?;
    let stats = rate(&|path| fs.metadata(path).map(drop))?;
    println!("create_per_sec={creates:.0} stat_per_sec={stats:.0}");
    Ok(fs.close()?)
}
