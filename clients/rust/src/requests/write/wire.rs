//! Converts a write to the message that all its attempts send.

use super::Write;
use bytes::Bytes;
use fulcrum_api::wire::types::{condition_to_wire, ttl_to_wire};
use fulcrum_api::wire::v1::{self, pipeline_op::Op};
use fulcrum_types::Mutation;

impl Write<'_> {
    pub(super) fn to_wire(&self, idempotency: v1::IdempotencyKey) -> Op {
        match self.op.mutation {
            Mutation::Put { ref value, ttl } => {
                Op::Put(v1::PutRequest { ttl_ms: ttl_to_wire(ttl), ..self.put_request(value, idempotency) })
            }
            Mutation::PutUntil { ref value, expires_at_ms } => {
                Op::Put(v1::PutRequest { expires_at_ms, ..self.put_request(value, idempotency) })
            }
            Mutation::PutKeepingExpiry { ref value } => {
                Op::Put(v1::PutRequest { keep_expiry: true, ..self.put_request(value, idempotency) })
            }

            Mutation::Delete => Op::Delete(v1::DeleteRequest {
                keyspace: self.keyspace.name.clone(),
                key: self.op.key.clone(),
                condition: condition_to_wire(self.op.condition.clone()),
                idempotency: Some(idempotency),
                session: self.options.session_token(),
                context: self.op.context.clone(),
                write_quorum: self.options.write_quorum,
            }),

            Mutation::Append { ref value, ttl } => Op::Append(v1::AppendRequest {
                keyspace: self.keyspace.name.clone(),
                prefix: self.op.key.clone(),
                value: value.clone(),
                ttl_ms: ttl_to_wire(ttl),
                idempotency: Some(idempotency),
                session: self.options.session_token(),
            }),

            Mutation::Increment { by, ttl, at_least } | Mutation::IncrementUpTo { by, ttl, at_least, .. } => {
                Op::Increment(v1::IncrementRequest {
                    keyspace: self.keyspace.name.clone(),
                    key: self.op.key.clone(),
                    by,
                    idempotency: Some(idempotency),
                    session: self.options.session_token(),
                    write_quorum: self.options.write_quorum,
                    ttl_ms: ttl_to_wire(ttl),
                    at_least,
                    at_most: self.op.mutation.as_increment().and_then(|increment| increment.at_most),
                })
            }

            Mutation::Renew { .. } => unreachable!("only a batch can contain a renewal"),
        }
    }

    /// Returns the request for a value that does not expire.
    fn put_request(&self, value: &Bytes, idempotency: v1::IdempotencyKey) -> v1::PutRequest {
        v1::PutRequest {
            keyspace: self.keyspace.name.clone(),
            key: self.op.key.clone(),
            value: value.clone(),
            ttl_ms: 0,
            expires_at_ms: 0,
            keep_expiry: false,
            condition: condition_to_wire(self.op.condition.clone()),
            idempotency: Some(idempotency),
            session: self.options.session_token(),
            context: self.op.context.clone(),
            write_quorum: self.options.write_quorum,
        }
    }
}
