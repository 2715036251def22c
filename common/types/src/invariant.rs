//! The error of the checks that tests and debug builds run.

/// Describes an invariant that does not hold.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct BrokenInvariant(pub String);

/// Returns a [`BrokenInvariant`] with this message unless the condition holds.
#[macro_export]
macro_rules! ensure {
    ($holds:expr, $($message:tt)+) => {
        if !$holds {
            return Err($crate::BrokenInvariant(format!($($message)+)));
        }
    };
}
