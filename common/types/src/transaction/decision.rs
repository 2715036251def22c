//! The decision of a transaction, and the command that brings it to a participant.

use super::{AbortCause, CommittedPart, Fingerprint, TransactionId};
use serde::{Deserialize, Serialize};

/// What the votes have decided. A transaction has at most one, and it never changes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Decision {
    /// Committed.
    Committed {
        /// Fingerprint of the committed transaction. If a participant has prepared a different transaction under this
        /// id, it drops that transaction.
        fingerprint: Fingerprint,
        /// The yes votes of all participants. A [`Resolution`] omits them once the home group has recorded them, and
        /// otherwise its recipient must keep them.
        #[serde(with = "super::committed_parts")]
        parts: Vec<CommittedPart>,
    },
    /// Aborted.
    Aborted(AbortCause),
}

impl Decision {
    /// A commit without its votes, because the home group has recorded them.
    #[must_use]
    pub const fn recorded_commit(fingerprint: Fingerprint) -> Self {
        Self::Committed { fingerprint, parts: Vec::new() }
    }

    /// Whether the transaction has committed.
    #[must_use]
    pub const fn is_commit(&self) -> bool {
        matches!(self, Self::Committed { .. })
    }
}

/// Notifies a participant of the decision. Its intents become values or are dropped, and a marker rejects a late
/// prepare.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "EncodedResolution", into = "EncodedResolution")]
pub struct Resolution {
    /// Id of the attempt.
    pub id: TransactionId,
    /// The decision.
    pub decision: Decision,
    /// The fingerprint of the transaction that was decided. `None` for the abort of any transaction with this id.
    of: Option<Fingerprint>,
}

impl Resolution {
    /// Resolves whichever transaction has this id. For an abort, the sender must have counted the votes of the
    /// transaction that the recipient has prepared.
    #[must_use]
    pub fn new(id: TransactionId, decision: Decision) -> Self {
        let of = if let Decision::Committed { fingerprint, .. } = decision { Some(fingerprint) } else { None };
        Self { id, decision, of }
    }

    /// Aborts the transaction with this fingerprint. Another transaction with the same id is not affected.
    #[must_use]
    pub const fn abort(id: TransactionId, fingerprint: Fingerprint, cause: AbortCause) -> Self {
        Self { id, decision: Decision::Aborted(cause), of: Some(fingerprint) }
    }

    /// Whether the decision is that of the transaction with this fingerprint. A client can reuse an id by mistake.
    #[must_use]
    pub fn concerns(&self, fingerprint: Fingerprint) -> bool {
        self.of.is_none_or(|of| of == fingerprint)
    }
}

/// The format of a [`Resolution`].
#[derive(Serialize, Deserialize)]
#[serde(rename = "Resolution")]
struct EncodedResolution {
    id: TransactionId,
    verdict: EncodedDecision,
}

#[derive(Serialize, Deserialize)]
#[serde(rename = "Verdict")]
enum EncodedDecision {
    Commit { fingerprint: Fingerprint, votes: Vec<CommittedPart> },
    Abort { of: Option<Fingerprint>, cause: AbortCause },
}

impl From<Resolution> for EncodedResolution {
    fn from(Resolution { id, decision, of }: Resolution) -> Self {
        let verdict = match decision {
            Decision::Committed { fingerprint, parts } => EncodedDecision::Commit { fingerprint, votes: parts },
            Decision::Aborted(cause) => EncodedDecision::Abort { of, cause },
        };
        Self { id, verdict }
    }
}

impl From<EncodedResolution> for Resolution {
    fn from(EncodedResolution { id, verdict }: EncodedResolution) -> Self {
        match verdict {
            EncodedDecision::Commit { fingerprint, votes } => {
                Self::new(id, Decision::Committed { fingerprint, parts: votes })
            }
            EncodedDecision::Abort { of, cause } => Self { id, decision: Decision::Aborted(cause), of },
        }
    }
}
