//! `nexus-s3-server PORT DIR [DELAY_MS]`: an S3 server on 127.0.0.1 whose buckets are the subdirectories of DIR.
//!
//! The access key and the secret key are both `nexus-test`; [`rules`] lists the errors that it simulates. It exits when
//! its standard input closes, so it never outlives a test. DELAY_MS delays each request, to simulate latency.
#![allow(unreachable_pub, reason = "a program has no API")]

mod files;
mod rules;

use std::error::Error;
use std::io::Read;
use std::time::Duration;

use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto::Builder;
use s3s::service::S3ServiceBuilder;
use s3s_fs::FileSystem;
use tokio::net::TcpListener;

fn main() -> Result<(), Box<dyn Error>> {
    let mut arguments = std::env::args().skip(1);
    let usage = "usage: nexus-s3-server PORT DIR [DELAY_MS]";
    let port: u16 = arguments.next().ok_or(usage)?.parse()?;
    let dir = arguments.next().ok_or(usage)?;
    let delay = Duration::from_millis(arguments.next().map_or(Ok(0), |millis| millis.parse())?);
    std::thread::spawn(|| {
        let _ = std::io::stdin().read_to_end(&mut Vec::new());
        std::process::exit(0);
    });
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    runtime.block_on(serve(port, &dir, delay))
}

async fn serve(port: u16, dir: &str, delay: Duration) -> Result<(), Box<dyn Error>> {
    let inner = FileSystem::new(dir).map_err(|error| format!("{dir}: {error:?}"))?;
    let mut builder = S3ServiceBuilder::new(files::Files { inner, dir: dir.into() });
    builder.set_auth(rules::Keys);
    builder.set_access(rules::Rules { dir: dir.into(), delay });
    let service = builder.build();
    let listener = TcpListener::bind(("127.0.0.1", port)).await?;
    println!("listening on {}", listener.local_addr()?);
    loop {
        let (socket, _) = listener.accept().await?;
        // Otherwise Nagle's algorithm delays each small response.
        socket.set_nodelay(true)?;
        let service = service.clone();
        tokio::spawn(async move {
            let builder = Builder::new(TokioExecutor::new());
            // A client may disconnect at any time.
            let _ = builder.serve_connection(TokioIo::new(socket), service).await;
        });
    }
}
