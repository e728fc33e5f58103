//! Serves the volume in a data directory until a line is typed: `cargo run -p nexus-server --example serve DIR`.

pub(crate) fn main() -> Result<(), Box<dyn std::error::Error>> {
    let data_dir = std::env::args().nth(1).ok_or("usage: serve DATA_DIR")?;
    let server = nexus_server::Standalone::open(&data_dir, "127.0.0.1:7421".parse()?)?;
    println!(
        "listening on {}; `nexus-fuse --mount {data_dir} token create user:NAME` admits a client",
        server.address()
    );
    println!("the root has {} entries", server.fs()?.read_dir("/")?.count());
    std::io::stdin().read_line(&mut String::new())?;
    Ok(server.close()?)
}
