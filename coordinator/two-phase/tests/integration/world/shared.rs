//! Values that the copies of a world share, and a cache of their transitions.
//!
//! The exhaustive search has millions of states, but each coordinator and group has only thousands. With the cache, the
//! production code runs once for each state and input of such a component.

use fulcrum_types::splitmix;
use std::cell::{OnceCell, RefCell};
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::ops::Deref;
use std::rc::Rc;
use xxhash_rust::xxh3::xxh3_64;

/// Hashes a sequence of numbers.
pub fn hash(numbers: &[u64]) -> u64 {
    let mut hash = 0;
    for number in numbers {
        hash = splitmix::hash(hash ^ number);
    }
    hash
}

/// Hashes the debug form, which names every field of a derived `Debug`.
fn hash_of(value: &impl Debug) -> u64 {
    xxh3_64(format!("{value:?}").as_bytes())
}

/// A value that is copied only when it changes, with its hash.
pub struct Shared<T>(Rc<(T, OnceCell<u64>)>);

/// The next state and the output for each hash of a state and hash of an input.
pub type Transitions<T, Output> = RefCell<BTreeMap<(u64, u64), (Shared<T>, Output)>>;

impl<T: Clone + Debug> Shared<T> {
    pub fn new(value: T) -> Self {
        Self(Rc::new((value, OnceCell::new())))
    }

    pub fn key(&self) -> u64 {
        *self.0.1.get_or_init(|| hash_of(&self.0.0))
    }

    /// Runs `step` on the value, or takes its result from `cache`. `input_key` must hash all that `step` captures.
    pub fn change<Output: Clone>(
        &mut self,
        cache: Option<&Transitions<T, Output>>,
        input_key: impl FnOnce() -> u64,
        step: impl FnOnce(&mut T) -> Output,
    ) -> Output {
        let Some(cache) = cache else {
            let (value, key) = Rc::make_mut(&mut self.0);
            key.take();
            return step(value);
        };

        let mut cache = cache.borrow_mut();
        let (next, output) = cache.entry((self.key(), input_key())).or_insert_with(|| {
            let mut value = T::clone(self);
            let output = step(&mut value);
            // The cache keeps a clone, because the clone of a replica has no store.
            (Self(Rc::new((value.clone(), hash_of(&value).into()))), output)
        });
        *self = next.clone();
        output.clone()
    }
}

impl<T> Clone for Shared<T> {
    fn clone(&self) -> Self {
        Self(Rc::clone(&self.0))
    }
}

impl<T> Deref for Shared<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0.0
    }
}
