//! The progress and the result of one run of a scenario.

use serde::Serialize;

/// What a run has done so far.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    /// Id of the scenario.
    pub id: &'static str,
    /// The steps that have begun. The last one is in progress until the run has an outcome.
    pub steps: Vec<StepReport>,
    /// The result. `None` until the run has ended and the cluster has recovered.
    pub outcome: Option<Outcome>,
    /// Time from the start of the run to the last change of this report.
    pub took_ms: u64,
}

/// One step of a run.
#[derive(Clone, Debug, Serialize)]
pub struct StepReport {
    /// What the step does.
    pub text: &'static str,
    /// Time from the start of the run to the start of the step.
    pub at_ms: u64,
    /// Measured values, responses and receipts.
    pub notes: Vec<String>,
    /// The plot with which the step ends. Empty in most steps.
    pub curves: Vec<Curve>,
}

/// The share of current reads in one mode, against the time since the acknowledgement of a write.
#[derive(Clone, Debug, Serialize)]
pub struct Curve {
    /// The name of the mode.
    pub mode: &'static str,
    /// Ascending in time. All curves of a plot have the same times.
    pub points: Vec<Point>,
}

/// The reads that began at about the same time after their write.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Point {
    /// Time since the acknowledgement.
    pub after_ms: u32,
    /// Number of reads. It can be 0 on a busy machine.
    pub reads: usize,
    /// Number of reads that returned the write.
    pub current: usize,
}

/// The result of a run.
#[derive(Clone, Debug, Serialize)]
pub struct Outcome {
    /// Whether the run showed its effect.
    pub verdict: Verdict,
    /// The effect with its measured values, or what happened instead.
    pub text: String,
}

/// Whether a run showed its effect. Worse verdicts are greater.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    /// The run showed the expected effect.
    Shown,
    /// The effect did not occur, or a step failed. The run found no broken guarantee.
    NotShown,
    /// The cluster broke a guarantee of its replication mode.
    GuaranteeBroken,
}
