"""How receipts change a session token."""

from fulcrum._session import Session
from fulcrum.v1 import types_pb2 as pb


def test_a_local_read_advances_a_position_but_creates_none() -> None:
    session = Session()
    for role, basis, index, expected in [
        (pb.ROLE_BACKUP, pb.STALENESS_BASIS_READ_LEASE, 9, 0),
        (pb.ROLE_BACKUP, pb.STALENESS_BASIS_HEARTBEAT_ACK, 7, 0),
        (pb.ROLE_PRIMARY, pb.STALENESS_BASIS_LEASE, 10, 10),
        (pb.ROLE_BACKUP, pb.STALENESS_BASIS_READ_LEASE, 11, 11),
    ]:
        session.observe([pb.Receipt(group=1, map_version=1, epoch=1, index=index, role=role, basis=basis)])
        session = Session.parse(session.export())
        assert session.token() is session.seen
        assert [position.index for position in session.seen.groups.values()] == [expected]
