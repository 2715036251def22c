//! Generates the Rust code of Fulcrum's protocol buffers, and their descriptors for gRPC reflection.

use anyhow::{Result, ensure};
use prost::Message;
use std::fs;
use std::path::Path;

const FILES: [&str; 7] = [
    "fulcrum/v1/types.proto",
    "fulcrum/v1/kv.proto",
    "fulcrum/v1/admin.proto",
    "fulcrum/v1/transactions.proto",
    "fulcrum/v1/backup.proto",
    "fulcrum/internal/v1/shard.proto",
    "fulcrum/internal/v1/peer.proto",
];

/// Messages that consist of a single repeated field. `common/api/src/wire/batch.rs` implements them by hand.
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
const BOXED: [&str; 5] = [
    ".fulcrum.v1.PipelineOp.history",
    ".fulcrum.v1.TransactionCall.history",
    ".fulcrum.v1.Receipt.quorum",
    ".fulcrum.v1.PipelineAnswer.answer.error",
    ".fulcrum.v1.TransactionAnswer.answer.error",
];

/// Messages of `fulcrum.v1` that the command line, the web console or the audit log print as JSON. An entry includes
/// the nested messages.
const JSON: &[&str] = &[
    "AlterKeyspaceRequest",
    "CreateKeyspaceRequest",
    "CreateTokenRequest",
    "DiskSpace",
    "DrainNodeRequest",
    "DropKeyspaceRequest",
    "Failover",
    "FailoverReportResponse.Certificate",
    "FinalizeUpgradeRequest",
    "FinalizeUpgradeResponse",
    "ForceStartRequest",
    "KeyspaceSpec",
    "ListTokensRequest",
    "LogPosition",
    "PlacementRequest",
    "PlacementSettings",
    "PromoteRequest",
    "Release",
    "RemoveNodeRequest",
    "RepairMetadataRequest",
    "RepairMetadataResponse",
    "ReserveStopRequest",
    "RevokeTokenRequest",
    "ScaleKeyspaceRequest",
    "SetTokenRightsRequest",
    "StatusResponse",
    "Token",
    "Traffic",
];

/// The `serde` attributes of fields of these messages. The name of a message stands for all its fields.
const JSON_FIELDS: [(&str, &str); 7] = [
    ("FailoverReportResponse.Certificate.entries", "skip"),
    ("KeyspaceSpec", r#"skip_serializing_if = "Option::is_none""#),
    ("StatusResponse.Group.mode", r#"serialize_with = "crate::wire::admin::mode_name""#),
    // The web console replaces this list with its own.
    ("StatusResponse.Group.replicas", r#"skip_serializing_if = "Vec::is_empty""#),
    ("StatusResponse.Group.state", r#"serialize_with = "crate::wire::admin::state_name""#),
    // The command line adds each key to its slot.
    ("StatusResponse.hot_keys", "skip"),
    ("StatusResponse.Replica.role", r#"serialize_with = "crate::wire::admin::role_name""#),
];

/// Calls of tonic in its generated code, and their replacements. `common/api/src/wire/unary.rs` gives the reason.
const UNARY_CALLS: [(&str, &str); 2] = [
    ("self.inner.unary(", "crate::wire::unary::call(&mut self.inner, "),
    ("grpc.unary(", "crate::wire::unary::serve(&mut grpc, "),
];

/// Compiles the files below `protos`, and writes the results to the folder `out`.
pub(crate) fn generate(protos: &Path, out: &Path) -> Result<()> {
    let descriptors = protox::compile(FILES, [protos])?;
    fs::write(out.join("fulcrum.descriptors"), descriptors.encode_to_vec())?;

    let mut builder = tonic_prost_build::configure().out_dir(out).bytes(".").codec_path("crate::wire::codec::Codec");
    // Equal watch tokens must have the same text.
    builder = builder.btree_map(".fulcrum.v1.WatchToken.groups").btree_map(".fulcrum.v1.StatusResponse.quotas");
    builder = builder
        .btree_map(".fulcrum.v1.StatusResponse.quota_used_bytes")
        .btree_map(".fulcrum.v1.StatusResponse.survival");
    for batch in BATCHES {
        let (_, name) = batch.rsplit_once('.').unwrap_or_default();
        builder = builder.extern_path(batch, format!("crate::wire::batch::{name}"));
    }
    for field in BOXED {
        builder = builder.boxed(field);
    }

    for message in JSON {
        builder = builder.message_attribute(format!(".fulcrum.v1.{message}"), "#[derive(serde::Serialize)]");
    }
    for (field, attribute) in JSON_FIELDS {
        builder = builder.field_attribute(format!(".fulcrum.v1.{field}"), format!("#[serde({attribute})]"));
    }

    // The manifest of a backup stores these messages.
    for message in ["KeyspaceSpec", "PlacementSettings"] {
        builder = builder.message_attribute(format!(".fulcrum.v1.{message}"), "#[derive(serde::Deserialize)]");
    }
    for message in ["BackupMetadata", "SavedToken"] {
        builder = builder
            .message_attribute(format!(".fulcrum.v1.{message}"), "#[derive(serde::Serialize, serde::Deserialize)]");
    }

    builder.compile_fds(descriptors)?;
    replace_unary_calls(&out.join("fulcrum.v1.rs"))?;
    replace_unary_calls(&out.join("fulcrum.internal.v1.rs"))
}

fn replace_unary_calls(file: &Path) -> Result<()> {
    let mut code = fs::read_to_string(file)?;
    for (call, replacement) in UNARY_CALLS {
        ensure!(code.contains(call), "tonic no longer generates `{call}`; adapt UNARY_CALLS to its new code");
        code = code.replace(call, replacement);
    }
    Ok(fs::write(file, code)?)
}
