package fulcrum

import (
	"testing"

	pb "fulcrum.example/fulcrum/fulcrumpb"
)

func TestALocalReadAdvancesAPositionButCreatesNone(t *testing.T) {
	s := newSession(nil)
	for _, step := range []struct {
		role        pb.Role
		basis       pb.StalenessBasis
		index, want uint64
	}{
		{pb.Role_ROLE_BACKUP, pb.StalenessBasis_STALENESS_BASIS_READ_LEASE, 9, 0},
		{pb.Role_ROLE_BACKUP, pb.StalenessBasis_STALENESS_BASIS_HEARTBEAT_ACK, 7, 0},
		{pb.Role_ROLE_PRIMARY, pb.StalenessBasis_STALENESS_BASIS_LEASE, 10, 10},
		{pb.Role_ROLE_BACKUP, pb.StalenessBasis_STALENESS_BASIS_READ_LEASE, 11, 11},
	} {
		s.observe(&Receipt{Group: 1, MapVersion: 1, Epoch: 1, Index: step.index, Role: step.role, Basis: step.basis})
		s, _ = parseSession(s.text())
		if got := s.token().Groups[1].Index; got != step.want {
			t.Fatalf("the token has index %d after %+v", got, step)
		}
	}
}
