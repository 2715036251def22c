//! Compiles the protocol buffers without `protoc`, and stores the descriptors for gRPC reflection.

use prost::Message;
use std::path::PathBuf;
use std::{env, error::Error, fs};

const FILES: [&str; 7] = [
    "../proto/fulcrum/v1/types.proto",
    "../proto/fulcrum/v1/kv.proto",
    "../proto/fulcrum/v1/admin.proto",
    "../proto/fulcrum/v1/transactions.proto",
    "../proto/fulcrum/v1/backup.proto",
    "../proto/fulcrum/internal/v1/shard.proto",
    "../proto/fulcrum/internal/v1/peer.proto",
];

/// Messages that consist of a single repeated field. `src/wire/batch.rs` implements them by hand.
const BATCHES: [&str; 6] = [
    ".fulcrum.v1.PipelineRequest",
    ".fulcrum.v1.PipelineResponse",
    ".fulcrum.v1.TransactionPipelineRequest",
    ".fulcrum.v1.TransactionPipelineResponse",
    ".fulcrum.internal.v1.RequestBatch",
    ".fulcrum.internal.v1.ResponseBatch",
];

/// Rare and large fields of very frequent messages. They are boxed, so that they do not increase the size of every
/// message.
const BOXED: [&str; 3] = [
    ".fulcrum.v1.Receipt.quorum",
    ".fulcrum.v1.PipelineAnswer.answer.error",
    ".fulcrum.v1.TransactionAnswer.answer.error",
];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed=../proto");
    let descriptors = protox::compile(FILES, ["../proto"])?;
    let out = PathBuf::from(env::var("OUT_DIR")?);
    fs::write(out.join("fulcrum_descriptors.bin"), descriptors.encode_to_vec())?;
    let mut build = tonic_prost_build::configure().bytes(".");
    for batch in BATCHES {
        let (_, name) = batch.rsplit_once('.').unwrap_or_default();
        build = build.extern_path(batch, format!("crate::wire::batch::{name}"));
    }
    for part in BOXED {
        build = build.boxed(part);
    }
    build.compile_fds(descriptors)?;
    Ok(())
}
