//! Generates the code for the messages and services; needs no protoc binary.

const HIDDEN: &str = "#[doc(hidden)]";

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let files = ["fs.proto", "zone_transport.proto", "zone_api.proto"];
    for file in files {
        println!("cargo:rerun-if-changed={file}");
    }
    let descriptors = protox::compile(files, ["."])?;
    // `Bytes` fields share the received message's buffer instead of copying it.
    tonic_prost_build::configure()
        .bytes(".nexus")
        .build_transport(false)
        // Only nexus-remote uses these.
        .type_attribute(".nexus.fs.v1.Prefetch", HIDDEN)
        .type_attribute(".nexus.fs.v1.WholeFile", HIDDEN)
        // Only nexus-zone uses these, so they are not part of the Rust API.
        .type_attribute(".nexus.zone.v1.FetchStateRequest", HIDDEN)
        .client_attribute("ZoneRepairService", HIDDEN)
        .server_attribute("ZoneRepairService", HIDDEN)
        .trait_attribute("ZoneRepairService", HIDDEN)
        .type_attribute(".nexus.zone.v1.StandByRequest", HIDDEN)
        .type_attribute(".nexus.zone.v1.StandByEvent", HIDDEN)
        .type_attribute(".nexus.zone.v1.ForwardRequest", HIDDEN)
        .type_attribute(".nexus.zone.v1.ForwardReply", HIDDEN)
        .client_attribute("ZoneTunnelService", HIDDEN)
        .server_attribute("ZoneTunnelService", HIDDEN)
        .trait_attribute("ZoneTunnelService", HIDDEN)
        .compile_fds(descriptors)?;
    Ok(())
}
