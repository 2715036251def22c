//! Unpacks the responses of groups. A response that does not match its request becomes an error.

use fulcrum_api::wire::kv::KeyValues;
use fulcrum_api::wire::v1;
use fulcrum_types::{Answer, Answered, Receipt, RequestError, WriteOutcome};

/// Converts the response of one group, which was asked for `expected` keys.
pub(crate) fn read_items(
    answered: Answered,
    expected: usize,
) -> Result<(Vec<v1::batch_get_response::Item>, v1::Receipt), RequestError> {
    let values = KeyValues::of_answer(answered.answer).map_err(|other| unexpected_answer(&other))?;
    if values.len() > expected {
        let reason = format!("the shard-node returned {} values for {expected} keys", values.len());
        return Err(RequestError::Unknown { reason });
    }

    let items = values.into_iter().map(KeyValues::into_item).collect();
    Ok((items, answered.receipt.into()))
}

/// Returns the outcomes and the receipt of a write.
pub(crate) fn write_outcomes(answered: Answered) -> Result<(Vec<WriteOutcome>, Receipt), RequestError> {
    let outcomes = answered.answer.written().ok_or_else(|| unexpected_answer(&answered.answer))?;
    Ok((outcomes.to_vec(), answered.receipt))
}

/// Creates the error for a response that does not match its request.
pub(crate) fn unexpected_answer(answer: &Answer) -> RequestError {
    let kind = match answer {
        Answer::Values(_) | Answer::Objects(_) => "values",
        Answer::Rows { .. } | Answer::ObjectRows { .. } => "rows",
        Answer::Pages(_) => "the pages of several groups",
        Answer::Count { .. } => "a count",
        Answer::Changes { .. } => "changes",
        Answer::Written(_) => "write outcomes",
        Answer::Outcome(_) => "a stored outcome",
        Answer::Transaction(_) => "a transaction step",
        Answer::Cut(_) => "a step of a cut",
    };
    RequestError::Unknown { reason: format!("the shard-node returned {kind}, which does not match the request") }
}
