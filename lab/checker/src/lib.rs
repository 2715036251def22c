//! Records histories of client operations and checks their correctness.
//!
//! The simulator, `fulcrum demo` and the end-to-end tests record the requests and responses of their clients
//! ([`history`]). Afterwards, each checker verifies one property. Checkers trust only what clients observed. They
//! compare the claims of a receipt with the observations of other clients. A checker that cannot decide reports
//! "undecided", which does not count as a pass.
//!
//! | module | property | source |
//! | --- | --- | --- |
//! | [`linearizability`] | each key behaves as one register with growing versions | Herlihy & Wing 1990; Lowe 2017 |
//! | [`sessions`] | the four session guarantees hold for each client | Terry et al. 1994 |
//! | [`staleness`] | no read is staler than its receipt says | Fulcrum's receipts |
//! | [`durability`] | acknowledged writes survive, or a loss certificate lists them | Fulcrum's replication modes |
//! | [`epochs`] | each epoch has one primary, and old primaries are fenced | Fulcrum's replication protocol |
//! | [`receipts`] | no receipt claims more than what happened | Fulcrum's receipts |
//! | [`serializability`] | transactions are strictly serializable | Adya 1999; Kingsbury & Alvaro 2020 |
//! | [`bank`] | transfers are applied completely and once, and the total is constant | Jepsen's bank workload |
//! | [`snapshots`] | a snapshot shows one cut, with all earlier writes and whole transactions | Fulcrum's cuts |
//! | [`whole_reads`] | a batch or scan has one moment, and each key is linearizable | Fulcrum's whole reads |
//! | [`mirrors`] | a mirror states a true age, shows its client's writes, and never goes back | Fulcrum's mirrors |
//!
//! A [`History`] covers one keyspace. A [`TransactionHistory`] covers the transactions over all keyspaces. To these
//! checkers, an expired key looks like a lost write. Only the simulation's check `serial_order` supports expiry.
//!
//! ```
//! use fulcrum_checker::{Call, ClientLog, History, ObservedValue, Outcome, ValueId, linearizability};
//! use fulcrum_types::{ClientId, Index, Level};
//!
//! let mut writer = ClientLog::new(ClientId(1));
//! let mut reader = ClientLog::new(ClientId(2));
//! let put = writer.begin(100, "key".into(), Call::Put(ValueId::of(b"value")));
//! let get = reader.begin(120, "key".into(), Call::Get(Level::Linearizable));
//! writer.end(put, 150, Outcome::Written { version: Some(Index(7)) }, None);
//! reader.end(get, 160, Outcome::Read(ObservedValue::Absent), None);
//!
//! let history = History::merge([writer, reader]);
//! assert_eq!(linearizability::check(&history).verdict(), linearizability::Verdict::Linearizable);
//! ```

pub mod history;
pub mod transactions;
pub mod violation;

pub mod bank;
pub mod durability;
pub mod epochs;
pub mod linearizability;
pub mod mirrors;
pub mod receipts;
pub mod serializability;
pub mod sessions;
pub mod snapshots;
pub mod staleness;
pub mod whole_reads;

mod removals;
mod survival;

pub use history::{Call, ClientLog, Condition, Facts, History, ObservedValue, Operation, Outcome, ValueId};
pub use survival::SurvivingLog;
pub use transactions::{
    Element, Step, Transaction, TransactionHistory, TransactionKey, TransactionLog, TransactionOutcome,
    TransactionTicket,
};
pub use violation::Violation;

#[cfg(test)]
mod testing;
