//! Stubs from the descriptor set, for which no protoc is needed.

use std::{env, error::Error, fs};

use prost::Message;
use prost_types::FileDescriptorSet;

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-env-changed=RAFTMQ_DESCRIPTORS");
    let descriptors = env::var("RAFTMQ_DESCRIPTORS").unwrap_or_else(|_| "../../../raftmq/v1/descriptors.binpb".into());
    println!("cargo:rerun-if-changed={descriptors}");
    let api = FileDescriptorSet::decode(&*fs::read(descriptors)?)?;
    tonic_prost_build::configure().build_server(false).compile_fds(api)?;
    Ok(())
}
