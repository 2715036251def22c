//! Conversions of transaction types that all services share: ids, abort causes, observations and pending transactions.
//!
//! Conversions to the wire cannot fail. Those from the wire return [`Malformed`] for a missing field or an unknown
//! value.

use super::{Malformed, types, v1};
use fulcrum_types::{
    AbortCause, ClientId, Fingerprint, GroupId, Observed, Participant, Pending, Sequence, TransactionId,
    TransactionInfo, Version,
};
use std::time::Duration;

impl From<TransactionId> for v1::TransactionId {
    fn from(id: TransactionId) -> Self {
        Self { begun_at_ms: id.begun_at_ms, client: id.client.0, sequence: id.sequence.0 }
    }
}

impl From<v1::TransactionId> for TransactionId {
    fn from(wire: v1::TransactionId) -> Self {
        Self { begun_at_ms: wire.begun_at_ms, client: ClientId(wire.client), sequence: Sequence(wire.sequence) }
    }
}

impl From<AbortCause> for v1::AbortCause {
    fn from(cause: AbortCause) -> Self {
        use v1::abort_cause::Kind;
        let mut wire = Self::default();

        // The wire message is flat: a kind, and the fields of all causes. Each cause sets only its own fields.
        let kind = match cause {
            AbortCause::Conflict { with } => {
                wire.other = Some(with.into());
                Kind::Conflict
            }
            AbortCause::LockTimeout { by } => {
                wire.other = Some(by.into());
                Kind::LockTimeout
            }
            AbortCause::ReadInvalidated { group, read } => {
                wire.group = group.0;
                wire.position = read;
                Kind::ReadInvalidated
            }
            AbortCause::ConditionFailed { group, condition, current } => {
                wire.group = group.0;
                wire.position = condition;
                wire.current_version = current.map(|version| version.0);
                Kind::ConditionFailed
            }
            AbortCause::NotPrepared { group } => {
                wire.group = group.0;
                Kind::NotPrepared
            }
            AbortCause::OutOfTime => Kind::OutOfTime,
            AbortCause::Abandoned => Kind::Abandoned,
            AbortCause::Client => Kind::Client,
            AbortCause::Operator => Kind::Operator,
            AbortCause::Expired => Kind::Expired,
            AbortCause::NotIncremented { overflow } => {
                wire.overflow = overflow;
                Kind::NotIncremented
            }
        };

        wire.kind = kind.into();
        wire
    }
}

impl TryFrom<v1::AbortCause> for AbortCause {
    type Error = Malformed;
    fn try_from(wire: v1::AbortCause) -> Result<Self, Malformed> {
        use v1::abort_cause::Kind;
        let unknown = || Malformed(format!("unknown abort_cause.kind {}", wire.kind));
        let group = GroupId(wire.group);
        let other = || wire.other.map(TransactionId::from).ok_or_else(|| Malformed::missing("abort_cause.other"));

        // The kind says which of the other fields have a meaning.
        Ok(match Kind::try_from(wire.kind).map_err(|_| unknown())? {
            Kind::Unspecified => return Err(unknown()),
            Kind::Conflict => AbortCause::Conflict { with: other()? },
            Kind::LockTimeout => AbortCause::LockTimeout { by: other()? },
            Kind::ReadInvalidated => AbortCause::ReadInvalidated { group, read: wire.position },
            Kind::ConditionFailed => AbortCause::ConditionFailed {
                group,
                condition: wire.position,
                current: wire.current_version.map(Version),
            },
            Kind::NotPrepared => AbortCause::NotPrepared { group },
            Kind::OutOfTime => AbortCause::OutOfTime,
            Kind::Abandoned => AbortCause::Abandoned,
            Kind::Client => AbortCause::Client,
            Kind::Operator => AbortCause::Operator,
            Kind::Expired => AbortCause::Expired,
            Kind::NotIncremented => AbortCause::NotIncremented { overflow: wire.overflow },
        })
    }
}

impl From<Observed> for v1::Observed {
    fn from(observed: Observed) -> Self {
        Self { version: observed.version.0, value: observed.value.map(Into::into) }
    }
}

impl From<v1::Observed> for Observed {
    fn from(wire: v1::Observed) -> Self {
        Self { version: Version(wire.version), value: wire.value.map(Into::into) }
    }
}

fn participant_to_wire(participant: Participant) -> v1::pending_transaction::Participant {
    v1::pending_transaction::Participant { keyspace: participant.keyspace.0, group: participant.group.0 }
}

fn participant_from_wire(wire: v1::pending_transaction::Participant) -> Participant {
    Participant::new(wire.keyspace, wire.group)
}

/// Converts a pending transaction that `group` reports.
#[must_use]
pub fn pending_to_wire(group: GroupId, info: TransactionInfo) -> v1::PendingTransaction {
    let pending = match info.pending {
        Pending::InDoubt => v1::pending_transaction::Pending::InDoubt,
        Pending::Unresolved => v1::pending_transaction::Pending::Unresolved,
    };

    v1::PendingTransaction {
        id: Some(info.id.into()),
        group: group.0,
        pending: pending.into(),
        home: Some(participant_to_wire(info.home)),
        participants: info.participants.into_iter().map(participant_to_wire).collect(),
        age_ms: types::millis(info.age),
        silent_ms: info.silent.map(types::millis),
        locked_keys: info.keys,
        fingerprint: info.fingerprint.0.to_be_bytes().to_vec().into(),
    }
}

/// Converts a pending transaction from the wire. Also returns the group that reported it.
///
/// # Errors
/// Names the missing or invalid field.
pub fn pending_from_wire(wire: v1::PendingTransaction) -> Result<(GroupId, TransactionInfo), Malformed> {
    use v1::pending_transaction::Pending as WirePending;
    let pending = match WirePending::try_from(wire.pending) {
        Ok(WirePending::InDoubt) => Pending::InDoubt,
        Ok(WirePending::Unresolved) => Pending::Unresolved,
        _ => {
            return Err(Malformed(format!("unknown pending_transaction.pending {}", wire.pending)));
        }
    };

    // The wire has no 128-bit integer, so the fingerprint travels as 16 big-endian bytes.
    let wrong_length = |_| Malformed(format!("fingerprint has {} bytes, not 16", wire.fingerprint.len()));
    let fingerprint = wire.fingerprint[..].try_into().map_err(wrong_length)?;

    let info = TransactionInfo {
        id: wire.id.ok_or_else(|| Malformed::missing("pending_transaction.id"))?.into(),
        pending,
        fingerprint: Fingerprint(u128::from_be_bytes(fingerprint)),
        home: participant_from_wire(wire.home.ok_or_else(|| Malformed::missing("pending_transaction.home"))?),
        participants: wire.participants.into_iter().map(participant_from_wire).collect(),
        age: Duration::from_millis(wire.age_ms),
        silent: wire.silent_ms.map(Duration::from_millis),
        keys: wire.locked_keys,
    };
    Ok((GroupId(wire.group), info))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_abort_cause_survives_a_round_trip() {
        let id = TransactionId::new(1, 2, 3);
        let group = GroupId(9);
        let failed = |current| AbortCause::ConditionFailed { group, condition: 2, current };
        for cause in [
            AbortCause::Conflict { with: id },
            AbortCause::LockTimeout { by: id },
            AbortCause::ReadInvalidated { group, read: 4 },
            failed(None),
            failed(Some(Version(7))),
            AbortCause::NotPrepared { group },
            AbortCause::OutOfTime,
            AbortCause::Abandoned,
            AbortCause::Client,
            AbortCause::Operator,
            AbortCause::Expired,
            AbortCause::NotIncremented { overflow: true },
        ] {
            assert_eq!(v1::AbortCause::from(cause).try_into(), Ok(cause));
        }
        assert!(AbortCause::try_from(v1::AbortCause::default()).is_err());
    }

    #[test]
    fn a_pending_transaction_survives_a_round_trip() {
        let info = TransactionInfo {
            id: TransactionId::new(1, 2, 3),
            pending: Pending::Unresolved,
            fingerprint: Fingerprint(u128::MAX - 5),
            home: Participant::new(1, 2),
            participants: vec![Participant::new(1, 2), Participant::new(1, 5)],
            age: Duration::from_millis(40),
            silent: Some(Duration::ZERO),
            keys: 2,
        };
        assert_eq!(pending_from_wire(pending_to_wire(GroupId(2), info.clone())), Ok((GroupId(2), info)));
    }
}
