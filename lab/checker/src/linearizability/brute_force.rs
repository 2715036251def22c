//! A brute-force linearizability check, for histories of a few operations. It tries every order of every subset that
//! contains all operations known to have taken effect. It shares no code with the real checker.

use crate::history::{Call, Condition, ObservedValue, Operation, Outcome, ValueId};
use fulcrum_types::Index;

/// Whether the operations have a legal order. All must be on one key and at level `linearizable`.
pub(super) fn is_linearizable(operations: &[Operation]) -> bool {
    let is_relevant = |operation: &&Operation| {
        let is_unanswered_read = matches!(operation.call, Call::Get(_)) && operation.outcome == Outcome::Unknown;
        operation.outcome != Outcome::Failed && !is_unanswered_read
    };
    let operations: Vec<&Operation> = operations.iter().filter(is_relevant).collect();
    has_legal_order(Register::default(), &operations)
}

/// Whether the `remaining` operations can follow the state `register`. Those without a response may be left out.
fn has_legal_order(register: Register, remaining: &[&Operation]) -> bool {
    if remaining.iter().all(|operation| operation.outcome == Outcome::Unknown) {
        return true;
    }

    remaining.iter().enumerate().any(|(place, &next)| {
        if remaining.iter().any(|other| other.precedes(next)) {
            return false;
        }
        let mut rest = remaining.to_vec();
        rest.remove(place);
        register.after(next).is_some_and(|register| has_legal_order(register, &rest))
    })
}

/// The state of the key. Each step returns the next state, or `None` if the step is illegal.
#[derive(Clone, Copy, Default)]
struct Register {
    value: Option<ValueId>,
    /// The version of the last write. It is unknown until a response determines it.
    version: Option<Index>,
    /// The highest known version of the earlier writes.
    earlier_version: Option<Index>,
}

impl Register {
    fn after(self, operation: &Operation) -> Option<Self> {
        let condition = match operation.call {
            Call::CompareAndSet { condition, .. } => Some(condition),
            _ => None,
        };

        match operation.outcome {
            Outcome::Read(seen) => self.after_read(seen),
            Outcome::Mismatch { seen } => {
                let register = seen.map_or(Some(self), |seen| self.after_read(seen))?;
                let is_met = condition.is_some_and(|condition| register.is_known_to_meet(condition));
                (!is_met).then_some(register)
            }
            Outcome::Written { .. } | Outcome::Unknown => {
                let register = condition.map_or(Some(self), |condition| self.assuming(condition))?;
                register.after_write(operation)
            }
            Outcome::Failed => Some(self),
        }
    }

    fn after_read(self, seen: ObservedValue) -> Option<Self> {
        match seen {
            ObservedValue::Absent => self.assuming(Condition::Absent),
            ObservedValue::Present { value, version } => {
                self.assuming(Condition::ValueIs(value))?.with_version(version)
            }
        }
    }

    fn after_write(self, operation: &Operation) -> Option<Self> {
        let value = operation.call.writes().expect("reads without a response are excluded");
        let written = Self { value, version: None, earlier_version: self.version.or(self.earlier_version) };
        written.with_version(operation.written_version())
    }

    /// The state in which `condition` holds. A condition on the version determines an unknown version.
    fn assuming(self, condition: Condition) -> Option<Self> {
        let register = match condition {
            Condition::VersionIs(version) => self.with_version(Some(version))?,
            Condition::Absent | Condition::Exists | Condition::ValueIs(_) => self,
        };
        register.is_known_to_meet(condition).then_some(register)
    }

    fn is_known_to_meet(self, condition: Condition) -> bool {
        match condition {
            Condition::Absent => self.value.is_none(),
            Condition::Exists => self.value.is_some(),
            Condition::ValueIs(value) => self.value == Some(value),
            Condition::VersionIs(version) => self.value.is_some() && self.version == Some(version),
        }
    }

    /// The state in which the last write has the `reported` version, if there is one. Versions must increase.
    fn with_version(self, reported: Option<Index>) -> Option<Self> {
        let Some(version) = reported else { return Some(self) };
        let agrees = self.version.is_none_or(|known| known == version);
        let increases = self.earlier_version.is_none_or(|earlier| earlier < version);
        (agrees && increases).then_some(Self { version: reported, ..self })
    }
}
