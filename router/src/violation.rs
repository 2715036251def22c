//! The reasons for which the router withholds a response. Errors, logs and metrics name them.

/// How a receipt violates the request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[derive(strum::IntoStaticStr, thiserror::Error)]
#[strum(serialize_all = "snake_case")]
pub(crate) enum ViolationReason {
    #[error("the receipt belongs to another group")]
    Group,
    #[error("the achieved level is weaker than the requested one")]
    Level,
    #[error("the receipt does not prove the level that it states")]
    Proof,
    #[error("the response is behind the log position that the session has seen")]
    Session,
    #[error("too few replicas acknowledged the request, or the responding primary is not among them")]
    Acknowledgements,
}

impl ViolationReason {
    pub(crate) const ALL: [Self; 5] = [Self::Group, Self::Level, Self::Proof, Self::Session, Self::Acknowledgements];

    /// Returns the label value for metrics.
    pub(crate) fn name(self) -> &'static str {
        self.into()
    }
}
