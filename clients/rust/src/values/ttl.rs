//! The check of a time to live, which all kinds of writes share.

use crate::values::error::Error;
use fulcrum_types::Mutation;
use std::time::Duration;

/// Rejects a time to live of 0. Some stores read it as "never", but the value would expire at once.
pub(crate) fn check_ttl(ttl: Duration) -> Result<(), Error> {
    if ttl.is_zero() {
        return Err(Error::invalid("the time to live is 0; nothing was written; use a positive time, or none at all"));
    }
    Ok(())
}

/// Like [`check_ttl`], for the time to live of any write.
pub(crate) fn check_ttl_of(mutation: &Mutation) -> Result<(), Error> {
    match *mutation {
        Mutation::Put { ttl: Some(ttl), .. }
        | Mutation::Append { ttl: Some(ttl), .. }
        | Mutation::Increment { ttl: Some(ttl), .. }
        | Mutation::IncrementUpTo { ttl: Some(ttl), .. }
        | Mutation::Renew { ttl } => check_ttl(ttl),
        _ => Ok(()),
    }
}
