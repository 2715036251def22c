//! A breadth-first search through all states of a model.
//!
//! The search has no limit of its own. It ends when it has visited every reachable state, so the model must bound
//! itself. It remembers a 64-bit hash of each state. Among 10 million states, two hashes collide with a probability of
//! 3 in a million.

use std::any::Any;
use std::collections::{BTreeSet, VecDeque};
use std::panic::{AssertUnwindSafe, catch_unwind};

/// One state of the system under test.
pub trait Model: Sized {
    /// One step from a state to the next.
    type Action: Clone;

    /// The actions that are possible in this state.
    fn actions(&self) -> Vec<Self::Action>;

    /// Returns the state after an action, or the guarantee that the action breaks. A panic counts as a violation.
    fn after(&self, action: &Self::Action) -> Result<Self, String>;

    /// A hash of all that affects later actions and checks. The search visits one state for each key.
    fn key(&self) -> u64;

    /// Names what is notable about this state or its last action. Tests use the names to show that a search reaches the
    /// situations that it aims at.
    fn situations(&self) -> Vec<&'static str> {
        Vec::new()
    }
}

/// The result of a search that has visited all states without a violation.
#[derive(Debug, Default)]
pub struct Exhausted {
    /// The number of different states.
    pub states: usize,
    /// The number of actions that the search has tried.
    pub transitions: usize,
    /// The number of actions that lead to the most distant state.
    pub depth: usize,
    /// All [situations](Model::situations) that have occurred.
    pub situations: BTreeSet<&'static str>,
}

/// A broken guarantee, with a shortest sequence of actions that breaks it.
#[derive(Debug)]
pub struct Violation<Action> {
    /// Describes what is wrong.
    pub broken: String,
    /// The actions from the first state on. The last one breaks the guarantee.
    pub trace: Vec<Action>,
}

/// Visits every state that is reachable from `first`, and stops at the first violation.
pub fn explore<M: Model>(first: M) -> Result<Exhausted, Violation<M::Action>> {
    let mut result = Exhausted::default();
    let mut visited = BTreeSet::from([first.key()]);
    // For each state, the number of its predecessor and the action between them.
    let mut origins = vec![None];
    let mut queue = VecDeque::from([(first, 0, 0)]);
    while let Some((state, number, depth)) = queue.pop_front() {
        result.depth = depth;
        for action in state.actions() {
            result.transitions += 1;
            let next = catch_unwind(AssertUnwindSafe(|| state.after(&action)));
            let next = match next.unwrap_or_else(|panic| Err(describe(&*panic))) {
                Ok(next) => next,
                Err(broken) => return Err(Violation { broken, trace: trace(&origins, number, action) }),
            };
            result.situations.extend(next.situations());
            if visited.insert(next.key()) {
                queue.push_back((next, origins.len(), depth + 1));
                origins.push(Some((number, action)));
            }
        }
    }
    result.states = visited.len();
    Ok(result)
}

/// Returns the actions that lead to the state `number`, followed by `last`.
fn trace<Action: Clone>(origins: &[Option<(usize, Action)>], mut number: usize, last: Action) -> Vec<Action> {
    let mut actions = vec![last];
    while let Some((predecessor, action)) = &origins[number] {
        actions.push(action.clone());
        number = *predecessor;
    }
    actions.reverse();
    actions
}

fn describe(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str).or_else(|| panic.downcast_ref::<&str>().copied());
    format!("an assertion failed: {}", text.unwrap_or("no message"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Counts modulo 10, in steps of 1 or 3.
    struct Counter {
        value: u64,
        forbidden: Option<u64>,
    }

    impl Model for Counter {
        type Action = u64;

        fn actions(&self) -> Vec<u64> {
            vec![1, 3]
        }

        fn after(&self, step: &u64) -> Result<Self, String> {
            let value = (self.value + step) % 10;
            assert!(Some(value) != self.forbidden, "reached {value}");
            Ok(Self { value, ..*self })
        }

        fn key(&self) -> u64 {
            self.value
        }
    }

    #[test]
    fn the_search_visits_each_state_once() {
        let result = explore(Counter { value: 0, forbidden: None }).unwrap();
        assert_eq!((result.states, result.transitions, result.depth), (10, 20, 4));
    }

    #[test]
    fn a_panic_is_a_violation_with_a_shortest_trace() {
        let violation = explore(Counter { value: 0, forbidden: Some(7) }).unwrap_err();
        assert_eq!(violation.broken, "an assertion failed: reached 7");
        assert_eq!(violation.trace, [1, 3, 3]);
    }
}
