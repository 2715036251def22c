# Rules for the protocol buffers, checked by `cargo xtask clients protos`. Every exception has a reason.
version: v2
lint:
  use:
    - STANDARD
  except:
    # The documentation uses the names Kv, Transactions and Admin. The service name is part of every request path, and
    # the suffix `Service` would add no information.
    - SERVICE_SUFFIX
    # Some calls share a message: Put and Delete have the same response, and CreateKeyspace and GetKeyspace both return
    # a Keyspace.
    - RPC_REQUEST_RESPONSE_UNIQUE
    # Shared messages cannot have the standard names. In addition, two services have a GetOutcome with different
    # requests (see TransactionOutcomeRequest), and messages of streams are named after their contents (ScanPage,
    # ClusterMap).
    - RPC_REQUEST_STANDARD_NAME
    - RPC_RESPONSE_STANDARD_NAME
# `cargo xtask verify` checks these rules against every release. They also hold for the internal messages, because two
# releases run together during an upgrade.
breaking:
  use:
    - FILE
