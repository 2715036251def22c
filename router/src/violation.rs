//! The reasons for which the router withholds a response. Errors, logs and metrics name them.

use std::fmt;

/// How a receipt violates the request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[derive(strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub(crate) enum ViolationReason {
    /// The receipt belongs to another group.
    Group,
    /// The achieved level is weaker than the requested level.
    Level,
    /// The receipt does not prove the level that it states.
    Proof,
    /// The receipt's position is behind what the session has seen.
    Session,
    /// Too few replicas acknowledged the request, or the responding primary is not among them.
    Acknowledgements,
}

impl ViolationReason {
    pub(crate) const ALL: [Self; 5] = [Self::Group, Self::Level, Self::Proof, Self::Session, Self::Acknowledgements];

    /// Returns the label value for metrics.
    pub(crate) fn name(self) -> &'static str {
        self.into()
    }
}

impl fmt::Display for ViolationReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            ViolationReason::Group => "the receipt belongs to another group",
            ViolationReason::Level => "the achieved level is weaker than the requested one",
            ViolationReason::Proof => "the receipt does not prove the level that it states",
            ViolationReason::Session => "the response is behind the log position that the session has seen",
            ViolationReason::Acknowledgements => {
                "too few replicas acknowledged the request, or the responding primary is not among them"
            }
        })
    }
}
