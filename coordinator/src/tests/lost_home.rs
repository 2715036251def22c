//! Tests of an operator's decision after the home group was removed.

use super::*;

const REMOVED: GroupId = GroupId(99);

/// The first group has a transaction in doubt, and knows only the digest of its plan. The second one reports `known`.
struct GroupsWithDigest {
    id: TransactionId,
    groups: Vec<Participant>,
    known: TransactionState,
}

#[async_trait]
impl GroupClient for GroupsWithDigest {
    async fn ask(&self, to: Participant, operation: Operation, _: Duration) -> Result<Answered, RequestError> {
        let Operation::Transaction(step) = operation else { panic!("not a transaction operation: {operation:?}") };
        let answer = match step {
            TransactionOperation::List { .. } if to == self.groups[0] => {
                let info = info(Participant::new(1, REMOVED), Pending::InDoubt, 1);
                TransactionAnswer::List(vec![TransactionInfo { id: self.id, participants: Vec::new(), ..info }])
            }
            TransactionOperation::List { .. } => TransactionAnswer::List(Vec::new()),
            TransactionOperation::LookUp(_) if to == self.groups[1] => TransactionAnswer::State(self.known.clone()),
            step => answer(to, &step),
        };
        Ok(Answered { answer: Answer::Transaction(answer), receipt: receipt(to.group, 1) })
    }
}

#[tokio::test]
async fn without_a_list_of_participants_any_group_can_contradict_the_operator() {
    let resolved = TransactionState::Resolved { fingerprint: Fingerprint(7), version: Version(1) };
    let aborted = TransactionState::Decided(Decision::Aborted(AbortCause::Client));
    for (known, is_commit) in [(resolved, true), (aborted, false)] {
        let id = attempt(1);
        let groups = Arc::new(GroupsWithDigest { id, groups: map().transactional_groups().collect(), known });
        let coordinator = coordinator_with(groups, map());
        let end = |commit| coordinator.end_by_operator(ResolveRequest { id, home: REMOVED, commit }, until());

        let error = end(!is_commit).await.unwrap_err();
        assert!(error.to_string().contains("reports that transaction"), "{error}");
        let outcome = end(is_commit).await.unwrap().outcome;
        assert_eq!(matches!(outcome, TransactionOutcome::Committed(_)), is_commit);
    }
}
