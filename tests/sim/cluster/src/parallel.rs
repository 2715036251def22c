//! Runs simulations on all cores.

use parking_lot::Mutex;
use std::collections::BTreeMap;

/// Returns the results in the order of the inputs.
pub fn map<I: Send, T: Send>(inputs: impl Iterator<Item = I> + Send, run: impl Fn(I) -> T + Sync) -> Vec<T> {
    let inputs = Mutex::new(inputs.enumerate());
    let results = Mutex::new(BTreeMap::new());
    let work = || {
        for (index, input) in std::iter::from_fn(|| inputs.lock().next()) {
            let result = run(input);
            results.lock().insert(index, result);
        }
    };

    std::thread::scope(|scope| {
        for _ in 0..fulcrum_api::platform::current().cores() {
            scope.spawn(work);
        }
    });
    results.into_inner().into_values().collect()
}
