//! Finds the parts of an encoded answer, without decoding its receipt.
//!
//! Adjacent answers mostly have identical receipts. A client that compares their bytes decodes them only once. A view
//! exists only if the answer has the usual fields, in the order of their numbers in `kv.proto`. The generated code
//! decodes all other answers.

use crate::wire::v1;
use bytes::Bytes;
use prost::Message;
use prost::encoding::{WireType, decode_varint};

/// A [`v1::PipelineAnswer`] whose receipt is still encoded.
#[derive(Debug, PartialEq)]
pub enum AnswerView<'a> {
    /// The value and the receipt of a get without siblings and causal context.
    Get(Option<v1::Value>, &'a [u8]),
    /// The outcome and the receipt of a put, delete or increment.
    Write(v1::WriteOutcome, &'a [u8]),
}

impl<'a> AnswerView<'a> {
    /// Returns `None` for any other answer.
    #[must_use]
    pub fn of(item: &'a Bytes) -> Option<Self> {
        let mut answer = Fields(item);
        answer.number(1)?;
        let get = answer.content(2);
        let mut response = Fields(get.or_else(|| answer.content(3))?);
        answer.end()?;

        let result = response.content(1);
        let receipt = response.content(2)?;
        response.end()?;
        match (get, result) {
            (Some(_), Some(value)) => Some(Self::Get(Some(value_in(item, value)?), receipt)),
            (Some(_), None) => Some(Self::Get(None, receipt)),
            (None, outcome) => Some(Self::Write(v1::WriteOutcome::decode(outcome?).ok()?, receipt)),
        }
    }
}

/// Decodes a part of `item`. The value shares the item's buffer.
fn value_in(item: &Bytes, encoded: &[u8]) -> Option<v1::Value> {
    let mut fields = Fields(encoded);
    let value = v1::Value {
        value: item.slice_ref(fields.content(1).unwrap_or_default()),
        version: fields.number(2).unwrap_or(0),
        expires_at_ms: fields.number(3).unwrap_or(0),
        written_at_ms: fields.number(4).unwrap_or(0),
    };
    fields.end()?;
    Some(value)
}

/// Returns the id of an item, if that is its first field.
#[must_use]
pub fn leading_id(item: &[u8]) -> Option<u64> {
    Fields(item).number(1)
}

/// The unread fields of a message. A method reads the next field only if that is intact and has the given number, which
/// must be below 16.
struct Fields<'a>(&'a [u8]);

impl<'a> Fields<'a> {
    fn number(&mut self, field: u8) -> Option<u64> {
        let (number, rest) = self.peek(field, WireType::Varint)?;
        self.0 = rest;
        Some(number)
    }

    fn content(&mut self, field: u8) -> Option<&'a [u8]> {
        let (length, rest) = self.peek(field, WireType::LengthDelimited)?;
        let (content, rest) = rest.split_at_checked(usize::try_from(length).ok()?)?;
        self.0 = rest;
        Some(content)
    }

    /// Returns the varint that begins the field, and the bytes after it.
    #[inline]
    fn peek(&self, field: u8, wire_type: WireType) -> Option<(u64, &'a [u8])> {
        let (key, mut rest) = self.0.split_first()?;
        if *key != (field << 3) | wire_type as u8 {
            return None;
        }
        let varint = decode_varint(&mut rest).ok()?;
        Some((varint, rest))
    }

    /// Returns `None` if a field remains.
    fn end(self) -> Option<()> {
        self.0.is_empty().then_some(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::batch::BatchBuilder;
    use crate::wire::v1::{pipeline_answer::Answer, pipeline_op::Op};

    #[test]
    fn an_attempt_is_encoded_like_the_generated_message() {
        let options = v1::ReadOptions { read_quorum: 2, ..Default::default() };
        let get = v1::GetRequest { keyspace: "orders".into(), key: "a".into(), options: Some(options) };
        let mut operation = v1::PipelineOp { op: Some(Op::Get(get)), ..Default::default() };
        let mut builder = BatchBuilder::<v1::PipelineOp>::default();
        builder.push_attempt(300, &operation.encode_to_vec(), 5000);
        let item = builder.take().items().next_encoded().unwrap().unwrap();
        operation.id = 300;
        operation.deadline_ms = 5000;
        assert_eq!(item, operation.encode_to_vec());
    }

    #[test]
    fn the_view_of_an_answer_has_its_fields_and_ignores_no_other() {
        let encode = |answer| Bytes::from(v1::PipelineAnswer { id: 7, answer: Some(answer) }.encode_to_vec());
        let receipt = v1::Receipt { index: 9, ..Default::default() };
        let encoded_receipt = receipt.encode_to_vec();

        let full = v1::Value { value: vec![7; 300].into(), version: 1, expires_at_ms: 2, written_at_ms: 3 };
        for value in [None, Some(v1::Value::default()), Some(full)] {
            let mut get =
                v1::GetResponse { value: value.clone(), receipt: Some(receipt.clone()), ..Default::default() };
            let item = encode(Answer::Get(get.clone()));
            assert_eq!(AnswerView::of(&item), Some(AnswerView::Get(value, &encoded_receipt)));
            assert!((0..item.len()).all(|end| AnswerView::of(&item.slice(..end)).is_none()));
            get.context = "context".into();
            assert_eq!(AnswerView::of(&encode(Answer::Get(get))), None);
        }

        let outcome = v1::WriteOutcome::from(fulcrum_types::WriteOutcome::ConditionFailed { current: None });
        let item = encode(Answer::Write(v1::WriteResponse { outcome: Some(outcome.clone()), receipt: Some(receipt) }));
        assert_eq!(AnswerView::of(&item), Some(AnswerView::Write(outcome, &encoded_receipt)));
        assert_eq!(leading_id(&item), Some(7));
    }
}
