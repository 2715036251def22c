//! Compiles protocol buffers for `cargo xtask generate`.
//!
//! The repository contains the results, so a build of Fulcrum needs neither `protoc` nor this program's libraries.
//! This is not a module of xtask, because xtask is compiled before every task.

mod api;

use anyhow::{Result, bail};
use std::path::Path;

/// The files that the build script of etcd-client passes to `protoc`.
const ETCD_FILES: [&str; 5] = [
    "etcd/api/authpb/auth.proto",
    "etcd/api/etcdserverpb/rpc.proto",
    "etcd/api/mvccpb/kv.proto",
    "etcd/server/etcdserver/api/v3election/v3electionpb/v3election.proto",
    "etcd/server/etcdserver/api/v3lock/v3lockpb/v3lock.proto",
];

fn main() -> Result<()> {
    let arguments: Vec<_> = std::env::args_os().skip(1).collect();
    let [protos, etcd_protos, out] = arguments.as_slice() else {
        bail!("expected three folders: PROTOS ETCD_PROTOS OUT; run `cargo xtask generate`");
    };

    api::generate(protos.as_ref(), out.as_ref())?;
    describe_etcd(etcd_protos.as_ref(), out.as_ref())
}

/// Writes the descriptors that `.cargo/protoc` hands to the build script of etcd-client.
fn describe_etcd(protos: &Path, out: &Path) -> Result<()> {
    let mut compiler = protox::Compiler::new([protos])?;
    compiler.include_imports(true).open_files(ETCD_FILES)?;
    std::fs::write(out.join("etcd-client.descriptors"), compiler.encode_file_descriptor_set())?;
    Ok(())
}
