//! Generates the code for the messages and services; needs no protoc binary.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let files = ["fs.proto", "zone_transport.proto", "zone_api.proto"];
    for file in files {
        println!("cargo:rerun-if-changed={file}");
    }
    let descriptors = protox::compile(files, ["."])?;
    // `Bytes` fields share the received message's buffer instead of copying it.
    tonic_prost_build::configure().bytes(".nexus").build_transport(false).compile_fds(descriptors)?;
    Ok(())
}
