//! `fulcrum increment`: adds a number to a counter and prints the new value.

use super::written;
use crate::args::IncrementArgs;
use crate::context::{CommandResult, Context};
use fulcrum_client::Write;

/// Increments a counter.
pub async fn run(context: &Context, args: &IncrementArgs) -> CommandResult {
    let key = args.key.bytes()?;
    let (keyspace, session) = context.keyspace(&args.key.keyspace).await?;
    let increment = keyspace.increment(&key, args.by);
    let increment = args.write_quorum.into_iter().fold(increment, Write::quorum);
    written::show(context, &session, "increment", &args.key.named(), increment.await)
}
