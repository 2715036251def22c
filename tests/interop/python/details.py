"""Decodes the details of an error with gRPC's own library, grpcio-status."""

from fulcrum.v1 import types_pb2
from grpc_status import rpc_status


def details(error):
    """Returns the `fulcrum.v1.Error` of a status. The library rejects an envelope that contradicts the status."""
    status = rpc_status.from_call(error)
    assert status is not None
    found = types_pb2.Error()
    assert any(detail.Unpack(found) for detail in status.details)
    return found
