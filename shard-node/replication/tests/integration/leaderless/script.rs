//! Steps that the scenarios share. Most of them use the key `k`.

use super::world::{Outcome, World, options};
use bytes::Bytes;
use fulcrum_types::{
    Answer, Conflicts, Level, Mutation, NodeId, Query, ReadRequest, RequestError, Siblings, WriteOp, WriteOutcome,
    WriteRequest,
};

pub const A: NodeId = NodeId(1);
pub const B: NodeId = NodeId(2);
pub const C: NodeId = NodeId(3);
pub const D: NodeId = NodeId(4);
pub const MAJORITIES: (usize, usize, usize) = (3, 2, 2);
pub const ONE: (usize, usize, usize) = (3, 1, 1);
pub const BLIND: Bytes = Bytes::new();

pub fn started(mut world: World) -> World {
    world.replicas().into_iter().for_each(|node| world.start(node));
    world.settle();
    world
}

pub fn group(conflicts: Conflicts, quorums: (usize, usize, usize)) -> World {
    started(World::new(1, options(conflicts, quorums)))
}

impl World {
    pub fn settle(&mut self) {
        self.cuts.clear();
        self.run(100);
        assert!(self.run_until(World::is_quiet));
        self.run(1000);
    }

    pub fn restart(&mut self, node: NodeId) {
        self.crash(node);
        self.start(node);
    }

    pub fn try_apply(&mut self, node: NodeId, op: WriteOp) -> Result<WriteOutcome, RequestError> {
        let id = self.write(node, WriteRequest::new(None, vec![op]));
        Ok(self.wait(id)?.answer.written().unwrap()[0].clone())
    }

    pub fn apply(&mut self, node: NodeId, mutation: Mutation, context: Bytes) -> WriteOutcome {
        self.try_apply(node, WriteOp::new("k", mutation).with_context(context)).unwrap()
    }

    /// Puts the key `k`, and returns the new context.
    pub fn put(&mut self, node: NodeId, value: &str, context: Bytes) -> Bytes {
        match self.apply(node, Mutation::put(value.to_owned()), context) {
            WriteOutcome::Stored { context, .. } => context,
            other => panic!("{other:?}"),
        }
    }

    pub fn add(&mut self, node: NodeId, by: i64) -> WriteOutcome {
        self.apply(node, Mutation::increment(by), BLIND)
    }

    pub fn ask(&mut self, node: NodeId, request: ReadRequest) -> Outcome {
        let id = self.read(node, request);
        self.wait(id)
    }

    pub fn get(&mut self, node: NodeId) -> Siblings {
        match self.ask(node, get(Level::Session)).unwrap().answer {
            Answer::Objects(mut objects) => objects.remove(0),
            other => panic!("{other:?}"),
        }
    }

    /// Heals the group, and checks the values of `k` on every replica.
    pub fn assert_settles_on(&mut self, expected: &[&str]) {
        self.settle();
        for node in self.replicas() {
            let mut values: Vec<Bytes> = self.values(node, b"k").into_iter().map(|sibling| sibling.value).collect();
            values.sort();
            assert_eq!(values, expected, "at {node}");
        }
    }

    /// Writes keys without waiting for each.
    pub fn fill(&mut self, node: NodeId, keys: impl Iterator<Item = usize>, mutation: &Mutation) {
        let ops: Vec<_> = keys.map(|key| WriteOp::new(format!("key-{key:012}"), mutation.clone())).collect();
        for ops in ops.chunks(1000) {
            let id = self.write(node, WriteRequest::new(None, ops.to_vec()));
            self.wait(id).unwrap();
        }
    }
}

pub fn get(level: Level) -> ReadRequest {
    ReadRequest::new(level, Query::get(vec!["k".into()]))
}
