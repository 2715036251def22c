//! The event loop: one task that owns the core, steps it with each event and executes its effects.

use crate::effects::Effects;
use crate::event::Event;
use crate::key_queues::SharedKeyQueues;
use crate::timers::TICK;
use fulcrum_os::Clock;
use fulcrum_two_phase::{Effect, Input, KeyQueues, TwoPhase};
use std::sync::Arc;
use tokio::sync::mpsc;
use tokio::time::MissedTickBehavior;

/// The core with its inputs and effects.
pub(crate) struct EventLoop {
    core: TwoPhase,
    effects: Effects,
    inbox: mpsc::Receiver<Event>,
    clock: Arc<dyn Clock>,
    key_queues: Arc<SharedKeyQueues>,
    /// Reused buffer for the effects of one step.
    step_effects: Vec<Effect>,
}

impl EventLoop {
    pub(crate) fn new(
        core: TwoPhase,
        effects: Effects,
        inbox: mpsc::Receiver<Event>,
        clock: Arc<dyn Clock>,
        key_queues: Arc<SharedKeyQueues>,
    ) -> Self {
        Self { core, effects, inbox, clock, key_queues, step_effects: Vec::new() }
    }

    /// Runs until the last [`Coordinator`](crate::Coordinator) is dropped. The groups then finish the transactions in
    /// flight.
    pub(crate) async fn run(mut self) {
        let mut ticks = tokio::time::interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);

        loop {
            let event = tokio::select! {
                event = self.inbox.recv() => match event {
                    Some(event) => event,
                    None => return,
                },
                response = self.effects.next_response() => response,
                _ = ticks.tick() => Event::Tick,
            };
            self.iterate(event);
        }
    }

    fn iterate(&mut self, event: Event) {
        let now = self.clock.now().mono;
        let is_tick = matches!(event, Event::Tick);
        let Some(input) = self.input(event) else { return };

        self.core.step(now, input, &mut self.step_effects);
        for effect in self.step_effects.drain(..) {
            self.effects.run(now, effect);
        }
        if is_tick {
            self.key_queues.update(KeyQueues::tick);
            self.effects.report(now, self.core.status());
        }
    }

    /// Converts an event to the core's input. Returns `None` if the core does not need it.
    fn input(&mut self, event: Event) -> Option<Input> {
        match event {
            Event::Tick => Some(Input::Tick),
            Event::Request(client_request) => Some(self.effects.register(client_request)),
            Event::ClientGone(request) => {
                let must_cancel = self.effects.on_client_gone(request);
                must_cancel.then_some(Input::Cancelled { request })
            }
            Event::Answered { call, result } => Some(Input::Answered { call, result }),
        }
    }
}
