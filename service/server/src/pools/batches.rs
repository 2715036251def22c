//! Charges the responses of a pipeline to its account, from their encoding until the socket has taken them.

use super::{Account, Awaits, Charge, Pool};
use bytes::Bytes;
use fulcrum_api::wire::batch::{BatchBuilder, BatchMeter};

/// The batch that is being filled can exceed its charge by this much. Each new charge locks the pools.
const CHARGE_STEP: usize = 4 * 1024;

/// Creates a builder for batches of responses. They are charged to the current account.
#[must_use]
pub fn response_batches<M>() -> BatchBuilder<M> {
    BatchBuilder::for_responses(Box::new(AccountMeter { account: Account::current(), charge: Charge::default() }))
}

struct AccountMeter {
    account: Account,
    /// The charge for the batch that is being filled.
    charge: Charge,
}

impl BatchMeter for AccountMeter {
    fn grow_to(&mut self, bytes: usize) {
        if bytes > self.charge.bytes() + CHARGE_STEP {
            self.charge = self.account.take(Pool::Responses, bytes);
        }
    }

    fn seal(&mut self, batch: Bytes) -> Bytes {
        let mut charge = std::mem::take(&mut self.charge);
        charge.renew(batch.len(), Awaits::Reader);
        charge.attach(batch)
    }
}
