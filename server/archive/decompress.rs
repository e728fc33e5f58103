//! Recognises a compressed archive, and reads it through the program for its format, as GNU tar does.

use std::io::{self, BufReader, Cursor, Read, Write};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};

use super::BUFFER_BYTES;
use super::tar::{BLOCK_BYTES, is_header};

/// The magic numbers of compressed streams, with the program for each.
const PROGRAMS: [(&[u8], &str); 10] = [
    (b"\x1f\x8b", "gzip"),
    // compress(1).
    (b"\x1f\x9d", "gzip"),
    (b"\x28\xb5\x2f\xfd", "zstd"),
    // The skippable frame with which pzstd starts.
    (b"\x50\x2a\x4d\x18", "zstd"),
    (b"\xfd7zXZ", "xz"),
    // lzma(1).
    (b"\x5d\0\0", "xz"),
    (b"BZh", "bzip2"),
    (b"LZIP", "lzip"),
    (b"\x89LZO", "lzop"),
    (b"\x04\x22\x4d\x18", "lz4"),
];

/// Returns the uncompressed bytes of `input`, which may be compressed or not.
pub fn decompress(mut input: impl Read + Send + 'static) -> io::Result<Box<dyn Read>> {
    let mut start = Vec::new();
    input.by_ref().take(BLOCK_BYTES).read_to_end(&mut start)?;
    // An archive starts with a file's name, which can look like a magic number.
    let format = PROGRAMS.iter().find(|(magic, _)| start.starts_with(magic) && !is_header(&start));
    let whole = Cursor::new(start).chain(input);
    Ok(match format {
        Some((_, program)) => Box::new(BufReader::with_capacity(BUFFER_BYTES, Decompressor::start(program, whole)?)),
        None => Box::new(whole),
    })
}

/// The output of a running program. It ends with an error unless the program has succeeded.
struct Decompressor {
    program: &'static str,
    child: Child,
    output: ChildStdout,
    /// The error of reading the input, which the program cannot tell from its end.
    input_error: Receiver<io::Error>,
}

impl Decompressor {
    fn start(program: &'static str, mut input: impl Read + Send + 'static) -> io::Result<Decompressor> {
        let started = Command::new(program).arg("-dc").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let mut child = started.map_err(|error| {
            io::Error::other(format!("it is compressed, and the program {program} cannot be started: {error}"))
        })?;
        let (mut pipe, output) = child.stdin.take().zip(child.stdout.take()).ok_or(io::ErrorKind::BrokenPipe)?;
        let (errors, input_error) = channel();
        let decompressor = Decompressor { program, child, output, input_error };
        std::thread::Builder::new().name("decompress".to_owned()).spawn(move || {
            match io::copy(&mut input, &mut pipe).and_then(|_| pipe.flush()) {
                // A program that stops reading explains that with its exit status.
                Err(error) if error.kind() != io::ErrorKind::BrokenPipe => drop(errors.send(error)),
                _ => {}
            }
        })?;
        Ok(decompressor)
    }
}

impl Read for Decompressor {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.output.read(buffer)?;
        if length > 0 || buffer.is_empty() {
            return Ok(length);
        }
        let status = self.child.wait()?;
        match self.input_error.try_recv() {
            Ok(error) => Err(error),
            Err(_) if status.success() => Ok(0),
            Err(_) => Err(io::Error::other(format!(
                "{} could not decompress it ({status}), so any file that was imported from it may be damaged",
                self.program
            ))),
        }
    }
}

impl Drop for Decompressor {
    fn drop(&mut self) {
        // It has usually exited by now.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
