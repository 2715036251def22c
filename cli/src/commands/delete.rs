//! `fulcrum delete`: deletes a key.

use super::written;
use crate::args::DeleteArgs;
use crate::context::{CommandResult, Context};
use fulcrum_types::{Condition, Version};

/// Deletes a key.
pub async fn run(context: &Context, args: &DeleteArgs) -> CommandResult {
    let key = args.key.bytes()?;
    let (keyspace, session) = context.keyspace(&args.key.keyspace).await?;
    let delete = args.causal.apply(keyspace.delete(&key));
    let delete = match args.if_version {
        Some(version) => delete.only_if(Condition::VersionIs(Version(version))),
        None => delete,
    };
    written::show(context, &session, "delete", &args.key.named(), delete.await)
}
