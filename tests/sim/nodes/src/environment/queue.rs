//! The queue of future events, ordered by time. Events at the same time keep the order in which they were scheduled.

use crate::environment::time::Time;
use std::collections::BTreeMap;

/// A queue of future events.
pub struct Queue<T> {
    /// Events keyed by time and scheduling order. Events are large, so they are boxed and the map moves only pointers.
    events: BTreeMap<(Time, u64), Box<T>>,
    scheduled: u64,
}

impl<T> Default for Queue<T> {
    fn default() -> Self {
        Self { events: BTreeMap::new(), scheduled: 0 }
    }
}

impl<T> Queue<T> {
    /// Schedules an event.
    pub fn at(&mut self, at: Time, event: T) {
        self.scheduled += 1;
        self.events.insert((at, self.scheduled), Box::new(event));
    }

    /// Returns the number of scheduled events.
    pub fn len(&self) -> usize {
        self.events.len()
    }

    /// Returns whether no event is scheduled.
    pub fn is_empty(&self) -> bool {
        self.events.is_empty()
    }

    /// Returns the scheduled events.
    pub fn iter(&self) -> impl Iterator<Item = &T> {
        self.events.values().map(AsRef::as_ref)
    }

    /// Removes and returns the next event if it is due by `until`.
    pub fn next(&mut self, until: Time) -> Option<(Time, T)> {
        let first = self.events.first_entry()?;
        let (at, _) = *first.key();
        (at <= until).then(|| (at, *first.remove()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_run_in_order_of_time_and_then_of_insertion() {
        let mut queue = Queue::default();
        queue.at(5, 'b');
        queue.at(3, 'a');
        queue.at(5, 'c');
        let order: Vec<_> = std::iter::from_fn(|| queue.next(5)).collect();
        assert_eq!(order, [(3, 'a'), (5, 'b'), (5, 'c')]);
        queue.at(9, 'd');
        assert_eq!(queue.next(8), None);
    }
}
