//! Keeps the response to a `BatchGet` within the maximum message size.
//!
//! Each group limits its own response, but a batch can involve many groups. Values that do not fit are replaced by an
//! error for their key, starting with the last key. The client therefore receives the first keys and can request the
//! rest again.

use crate::pools::{Account, Awaits, Charge, Pool};
use fulcrum_api::wire::v1::batch_get_response::{Item, item::Result as ItemResult};
use fulcrum_api::wire::v1::{BatchGetResponse, Receipt};
use fulcrum_cluster::limits::MAX_MESSAGE_BYTES;
use fulcrum_types::RequestError;
use prost::Message;

/// Maximum size of a response. It leaves room for the id and the length prefixes of a pipeline's message.
const RESPONSE_BYTES: usize = MAX_MESSAGE_BYTES - 32;

/// Builds a response from those of the groups. It drops excess values as they arrive, because the groups can return
/// 1 GiB together.
pub struct BatchGetCollector {
    response: BatchGetResponse,
    /// Size of all items that have arrived, including the dropped ones.
    arrived_bytes: usize,
    /// Whether a group has left out values.
    has_omitted: bool,
    charge: Charge,
}

impl BatchGetCollector {
    /// Starts the response for this number of keys. It is charged to the current account.
    #[must_use]
    pub fn new(keys: usize) -> Self {
        Self {
            response: BatchGetResponse { items: vec![Item::default(); keys], ..BatchGetResponse::default() },
            arrived_bytes: 0,
            has_omitted: false,
            charge: Account::current().take(Pool::Responses, 0),
        }
    }

    /// Adds the result of one group, for the keys at `positions`. The group may have left out the last keys.
    pub fn add(&mut self, positions: &[usize], result: Result<(Vec<Item>, Receipt), RequestError>) {
        let items = match result {
            Ok((mut items, receipt)) => {
                self.response.receipts.push(receipt);
                self.has_omitted |= items.len() < positions.len();
                items.resize_with(positions.len(), does_not_fit);
                items
            }
            Err(error) => vec![Item::from(&error); positions.len()],
        };

        for (position, item) in positions.iter().zip(items) {
            self.arrived_bytes += item.encoded_len();
            self.response.items[*position] = item;
        }

        // Drop excess values now, so that the response never holds much more than one message.
        if self.arrived_bytes > MAX_MESSAGE_BYTES {
            limit_size(&mut self.response);
            // Copy the remaining values. Each is a slice that keeps the whole response of its group in memory.
            for position in positions {
                let item = &mut self.response.items[*position];
                if let Ok(copy) = Item::decode(&item.encode_to_vec()[..]) {
                    *item = copy;
                }
            }
        }

        self.charge.renew(self.arrived_bytes.min(MAX_MESSAGE_BYTES), Awaits::Cluster);
    }

    /// Whether the client may need a further call for values that do not fit.
    #[must_use]
    pub fn may_omit_values(&self) -> bool {
        // The margin covers all other fields of the response.
        self.has_omitted || self.arrived_bytes > MAX_MESSAGE_BYTES / 4 * 3
    }

    /// Returns the positions that have no result yet.
    #[must_use]
    pub fn missing_positions(&self) -> Vec<usize> {
        (0..self.response.items.len()).filter(|position| self.response.items[*position].result.is_none()).collect()
    }

    /// Gives access to the other fields of the response, before its size is limited.
    pub fn response_mut(&mut self) -> &mut BatchGetResponse {
        &mut self.response
    }

    /// Returns the response, with the receipts in the order of their groups.
    #[must_use]
    pub fn finish(mut self) -> BatchGetResponse {
        self.response.receipts.sort_by_key(|receipt| receipt.group);
        limit_size(&mut self.response);
        self.response
    }
}

/// The item for a key whose value is left out.
fn does_not_fit() -> Item {
    let reason = "the values of the batch do not fit into one response; read this key in another batch".into();
    Item::from(&RequestError::Invalid { reason })
}

/// Replaces values by errors until the response has at most [`RESPONSE_BYTES`].
fn limit_size(response: &mut BatchGetResponse) {
    let mut excess = response.encoded_len().saturating_sub(RESPONSE_BYTES);
    if excess == 0 {
        return;
    }

    let replacement = does_not_fit();
    for item in response.items.iter_mut().rev() {
        let saved = item.encoded_len().saturating_sub(replacement.encoded_len());
        if saved > 0 && !matches!(item.result, Some(ItemResult::Error(_))) {
            *item = replacement.clone();
            excess = excess.saturating_sub(saved);
        }
        if excess == 0 {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_api::wire::v1;
    use fulcrum_cluster::limits::{MAX_BATCH_OPS, MAX_VALUE_BYTES};

    fn response(sizes: impl IntoIterator<Item = usize>) -> BatchGetResponse {
        let item = |size| Item {
            result: Some(ItemResult::Value(v1::Value { value: vec![b'x'; size].into(), ..v1::Value::default() })),
            ..Item::default()
        };
        BatchGetResponse {
            items: sizes.into_iter().map(item).collect(),
            receipts: vec![v1::Receipt::default(); 8],
            ..Default::default()
        }
    }

    fn values(response: &BatchGetResponse) -> Vec<bool> {
        let is_value = |item: &Item| matches!(item.result, Some(ItemResult::Value(_)));
        response.items.iter().map(is_value).collect()
    }

    #[test]
    fn the_first_values_are_kept_until_the_response_is_full() {
        let mut large = response([MAX_VALUE_BYTES; 24]);
        limit_size(&mut large);
        assert!(large.encoded_len() <= MAX_MESSAGE_BYTES);
        let expected: Vec<bool> = (0..24).map(|at| at < 15).collect();
        assert_eq!(values(&large), expected);
        let Some(ItemResult::Error(error)) = &large.items[15].result else {
            panic!("the first value that does not fit must become an error")
        };
        assert!(error.message.contains("another batch"), "{error:?}");
    }

    #[test]
    fn a_response_of_exactly_the_limit_is_not_changed() {
        let rest = MAX_MESSAGE_BYTES - response([MAX_VALUE_BYTES; 16]).encoded_len().min(MAX_MESSAGE_BYTES);
        assert_eq!(rest, 0, "16 values of the maximum size must not fit");
        let mut full = response([MAX_VALUE_BYTES; 15]);
        let left = RESPONSE_BYTES - full.encoded_len();
        // The bytes that protobuf encoding adds to one value of about `MAX_VALUE_BYTES`.
        let framing =
            response([MAX_VALUE_BYTES - 4096]).encoded_len() - response([]).encoded_len() - (MAX_VALUE_BYTES - 4096);
        full.items.extend(response([left - framing]).items);
        assert_eq!(full.encoded_len(), RESPONSE_BYTES);
        let before = full.clone();
        limit_size(&mut full);
        assert_eq!(full, before);
        let answer = v1::PipelineAnswer { id: u64::MAX, answer: Some(v1::pipeline_answer::Answer::BatchGet(before)) };
        assert!(prost::encoding::message::encoded_len(1, &answer) <= MAX_MESSAGE_BYTES);
        full.items.extend(response([0]).items);
        limit_size(&mut full);
        assert!(full.encoded_len() <= RESPONSE_BYTES);
    }

    #[test]
    fn values_smaller_than_an_error_are_kept() {
        let sizes = (0..MAX_BATCH_OPS).map(|at| if at % 2 == 0 { 40_000 } else { 1 });
        let mut many = response(sizes);
        limit_size(&mut many);
        assert!(many.encoded_len() <= MAX_MESSAGE_BYTES);
        let small = values(&many).into_iter().skip(1).step_by(2);
        assert!(small.into_iter().all(|is_value| is_value));
    }
}
