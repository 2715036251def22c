//! A router that makes one cut, and then reads keys from it.

use super::replica::{Operation, Response};
use super::shared::Shared;
use super::{Flight, Source, World, show};
use fulcrum_two_phase::cut::{CutAttempt, CutError, CutRequests};
use fulcrum_two_phase::{CallId, PlannedRead, Reply, RequestId};
use fulcrum_types::{Answer, Cut, CutId, CutOperation, CutPause, Observations, Observed, RequestError};
use std::rc::Rc;
use std::time::Duration;

/// The duration of a pause, in milliseconds.
pub const PAUSE_MS: u64 = 2_000;

#[derive(Clone)]
pub struct RunningCut {
    pub attempt: Shared<CutAttempt>,
    request: RequestId,
    reads: Rc<[PlannedRead]>,
}

/// The calls of an attempt by group, and its result once it has ended.
pub(super) type CutOutput = Rc<(Vec<(u64, Shared<Operation>)>, Option<Result<Cut, CutError>>)>;

fn calls(requests: CutRequests) -> Vec<(u64, Shared<Operation>)> {
    let steps = requests.into_iter().map(|(to, operation)| match operation {
        CutOperation::Step(step) => (to.group.0, Shared::new(Operation::Cut(step))),
        CutOperation::Read(_) => unreachable!("an attempt sends only steps"),
    });
    steps.collect()
}

impl World {
    /// Starts a cut of the groups of `reads`.
    pub(super) fn begin_cut(&mut self, request: RequestId, reads: &[PlannedRead]) {
        assert!(self.cut.is_none(), "the router makes one cut at a time");
        let pause = CutPause::of_backup(CutId(request.0), Duration::from_millis(PAUSE_MS));
        let (attempt, requests) = CutAttempt::new(pause, reads.iter().map(|read| read.participant));
        self.cut = Some(RunningCut { attempt: Shared::new(attempt), request, reads: reads.into() });
        self.send_steps(request, &calls(requests));
    }

    fn send_steps(&mut self, request: RequestId, calls: &[(u64, Shared<Operation>)]) {
        for (to, step) in calls {
            self.note(|| format!("router asks g{to} to {}", show::operation(step)));
            let deadline_ms = self.now_ms + PAUSE_MS;
            self.flights.push(Flight::new(Source::Router, CallId(request.0), *to, step.clone(), deadline_ms));
        }
    }

    pub(super) fn router_answered(&mut self, flight: &Flight, response: &Shared<Response>) {
        let Some(mut cut) = self.cut.take_if(|cut| cut.request.0 == flight.call.0) else { return };
        let cache = self.cache.as_ref().map(|cache| &cache.cuts);
        let input_key = || super::hash(&[flight.to, response.key()]);
        let output = cut.attempt.change(cache, input_key, |attempt| {
            let answer = response.result.clone().map(|answer| match answer {
                Answer::Cut(answer) => answer,
                other => unreachable!("{other:?} does not answer a step of a cut"),
            });
            let step = attempt.answered(super::place(flight.to), answer);
            Rc::new((calls(step.requests), step.ended))
        });

        let (calls, ended) = &*output;
        self.send_steps(cut.request, calls);
        let result = match ended {
            None => return self.cut = Some(cut),
            Some(Ok(made)) => Ok(self.read_cut(made, &cut.reads)),
            Some(Err(error)) => {
                self.situations.push(if matches!(error, CutError::Lapsed { .. }) {
                    "lapsed cut"
                } else {
                    "failed cut"
                });
                Err(RequestError::Unknown { reason: "the cut has failed".into() })
            }
        };
        self.groups.values_mut().for_each(|group| group.pin = None);
        self.note(|| format!("router answers r{}: {}", cut.request.0, show::client_result(&result)));
        self.reported.push((cut.request, Shared::new(result)));
    }

    fn read_cut(&mut self, cut: &Cut, reads: &[PlannedRead]) -> Reply {
        self.situations.push(if cut.committed.is_empty() { "cut" } else { "cut with a committed intent" });
        let mut parts = Vec::new();
        for read in reads {
            let group = read.participant.group;
            let committed = cut.committed.get(&group).cloned().unwrap_or_default();
            let operation = Shared::new(Operation::ReadPin(read.keys.clone(), committed));
            let mut pin = self.group(group.0).pin.take().expect("a paused group must have a pin");
            let response = super::execute(&self.cache, &mut pin, &operation, 0);
            let Ok(Answer::Values(values)) = response.result.clone() else { unreachable!("a pin returns values") };
            let observed = values.into_iter().map(|value| {
                let version = value.as_ref().map(|value| value.version).unwrap_or_default();
                Observed { version, value }
            });
            parts.push(Observations { observed: observed.collect(), ..Observations::default() });
        }
        Reply::Values { parts, receipts: Vec::new() }
    }
}
