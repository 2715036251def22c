"""Creates all channels, with their options, encryption and tokens."""

import os

import grpc

ROUTERS = os.environ["FULCRUM_ROUTERS"].split(",")
NODES = os.environ["FULCRUM_NODES"].split(",")

#: Responses can exceed gRPC's default limit of 4 MiB.
LARGE = [
    ("grpc.max_receive_message_length", 16 * 1024 * 1024),
    ("grpc.max_send_message_length", 16 * 1024 * 1024),
]


def channel(address=None, options=(), compression=None):
    """Creates an unencrypted channel to one router, with gRPC's default options and `options`."""
    return grpc.insecure_channel(address or ROUTERS[0], options=list(options), compression=compression)


def balanced(addresses, options=()):
    """Creates a channel that distributes calls over several routers and skips those that do not respond.

    By default, grpcio uses the list of addresses as `:authority`. Commas are invalid in that header, so servers reject
    every stream. The channel therefore sets `:authority` itself.
    """
    service_config = '{"loadBalancingConfig": [{"round_robin": {}}]}'
    options = [("grpc.service_config", service_config), ("grpc.default_authority", "fulcrum"), *options]
    return channel("ipv4:" + ",".join(addresses), options)


def secure_channel(address, authority, certificate=None, token=None):
    """Creates an encrypted channel. `authority` and `certificate` are folders of `fulcrum cert dev`."""
    shown = [(certificate / name).read_bytes() for name in ("client.key", "client.pem")] if certificate else [None, None]
    credentials = grpc.ssl_channel_credentials((authority / "ca.pem").read_bytes(), *shown)
    if token:
        credentials = grpc.composite_channel_credentials(credentials, grpc.access_token_call_credentials(token))
    return grpc.secure_channel(address, credentials)
