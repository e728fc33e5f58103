//! `library-read ADDRESS TOKEN_FILE chunks|whole PATH`: reads a server's file with the Rust library, and prints the seconds.

use std::error::Error;
use std::io::Read;
use std::time::Instant;

use nexus::{File, Fs};

const CHUNK_BYTES: usize = 1 << 20;

fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [address, token_file, method, path] = &arguments[..] else {
        return Err("usage: library-read ADDRESS TOKEN_FILE chunks|whole PATH".into());
    };
    let fs = Fs::connect(address, &std::fs::read_to_string(token_file)?)?;
    let start = Instant::now();
    if method == "whole" {
        fs.read(path)?;
    } else {
        let mut file = File::open(&fs, path)?;
        let mut chunk = vec![0; CHUNK_BYTES];
        while file.read(&mut chunk)? > 0 {}
    }
    println!("{}", start.elapsed().as_secs_f64());
    Ok(fs.close()?)
}
