//! Tests of repeated commits that the map or a group rejects.

use super::*;

/// Fake groups that reject every commit, and have this state of every transaction.
struct RejectingGroups {
    rejection: RequestError,
    state: Result<TransactionState, RequestError>,
}

#[async_trait]
impl GroupClient for RejectingGroups {
    async fn ask(&self, to: Participant, operation: Operation, _: Duration) -> Result<Answered, RequestError> {
        if matches!(operation, Operation::Transaction(TransactionOperation::Transact(_))) {
            return Err(self.rejection.clone());
        }
        let answer = Answer::Transaction(TransactionAnswer::State(self.state.clone()?));
        Ok(Answered { answer, receipt: receipt(to.group, 1) })
    }
}

#[tokio::test(start_paused = true)]
async fn a_group_without_room_rejects_only_a_commit_that_it_has_not_applied() {
    let plan = fulcrum_two_phase::plan(&map(), write_of(&["a"])).unwrap();
    let parts = vec![CommittedPart::new(plan.home, Version(7))];
    let committed = |fingerprint| TransactionState::Decided(Decision::Committed { fingerprint, parts: parts.clone() });
    let quota = RequestError::QuotaExceeded { keyspace: "orders".into(), used_bytes: 2, max_bytes: 1 };

    for rejection in [RequestError::DiskFull { node: NodeId(1) }, quota] {
        for (state, expected) in [
            (Ok(committed(plan.fingerprint)), Ok(())),
            (Ok(committed(Fingerprint(1))), Err("TRANSACTION_ID_REUSED")),
            (Ok(TransactionState::NotSeen), Err(rejection.code())),
            (Ok(TransactionState::Expired), Err("OUTCOME_EXPIRED")),
            (Err(RequestError::NotReady), Err("UNKNOWN")),
        ] {
            let groups = Arc::new(RejectingGroups { rejection: rejection.clone(), state });
            let result = coordinator_with(groups, map()).commit(write_of(&["a"]), ANYONE, until(), None).await;
            assert_eq!(result.map(drop).map_err(|error| error.code()), expected);
        }
    }
}

#[tokio::test]
async fn a_commit_with_an_unknown_keyspace_aborts_its_id_in_a_written_group() {
    for unknown in [0, 1] {
        let groups = FakeGroups::new(true);
        let mut request = write_of(&["a", "b"]);
        request.writes[unknown].keyspace = "none".into();
        let error = coordinator_with(groups.clone(), map()).commit(request, ANYONE, until(), None).await.unwrap_err();
        assert_eq!((error.code(), groups.count("close")), ("UNKNOWN_KEYSPACE", 1));
    }
}
