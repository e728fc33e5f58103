//! A TCP server and its client. The client sends a size as eight bytes, and the server replies with that many bytes.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream, ToSocketAddrs};
use std::time::{Duration, Instant};

use clap::Args;
use nexus_bench::{Context, Failure};

const BUFFER_BYTES: usize = 256 << 10;
/// How long either side waits for the other.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The client's arguments.
#[derive(Args)]
pub struct Download {
    /// The server, as HOST:PORT.
    server: String,
    /// How many connections to make, one after another.
    count: u64,
    /// The size of each reply.
    size_bytes: u64,
}

impl Download {
    /// Looks up the server once, and prints the time of all downloads in nanoseconds.
    pub fn run(&self) -> Result<(), Failure> {
        let mut addresses = self.server.to_socket_addrs().during(|| format!("looking up {}", self.server))?;
        let address = addresses.find(SocketAddr::is_ipv4);
        let address = address.ok_or_else(|| Failure::new(format!("{} has no IPv4 address", self.server)))?;
        let mut buffer = vec![0; BUFFER_BYTES];
        let start = Instant::now();
        for _ in 0..self.count {
            download(address, self.size_bytes, &mut buffer).during(|| format!("downloading from {}", self.server))?;
        }
        println!("{}", start.elapsed().as_nanos());
        Ok(())
    }
}

fn download(address: SocketAddr, size_bytes: u64, buffer: &mut [u8]) -> io::Result<()> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(&size_bytes.to_be_bytes())?;
    let mut received_bytes = 0;
    while received_bytes < size_bytes {
        match stream.read(buffer)? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            count => received_bytes += count as u64,
        }
    }
    Ok(())
}

/// Serves one client at a time in a new thread, until the process exits.
pub fn serve(listener: TcpListener) {
    std::thread::spawn(move || {
        let buffer = vec![b'x'; BUFFER_BYTES];
        for stream in listener.incoming().map_while(Result::ok) {
            // The client reports a reply that is cut short.
            let _ = reply(stream, &buffer);
        }
    });
}

fn reply(mut stream: TcpStream, buffer: &[u8]) -> io::Result<()> {
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    let mut request = [0; 8];
    stream.read_exact(&mut request)?;
    let mut left_bytes = u64::from_be_bytes(request) as usize;
    while left_bytes > 0 {
        left_bytes -= stream.write(buffer.get(..left_bytes).unwrap_or(buffer))?;
    }
    Ok(())
}
