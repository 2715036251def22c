"""Generates the package `fulcrum.v1` from the protocol buffers of the repository during each build."""

import re
from pathlib import Path

from grpc_tools import protoc
from hatchling.builders.hooks.plugin.interface import BuildHookInterface

NAMES = ("admin", "backup", "kv", "transactions", "types")
# protoc makes each module reject a runtime that is older than itself. The modules use nothing that protobuf 6 lacks,
# and tests/nightly/run.sh runs the tests with that version.
VERSION_CHECK = re.compile(
    r"^from google.protobuf import runtime_version .*?\n|^_runtime_version\..*?^\)\n", re.M | re.S
)


class GenerateMessages(BuildHookInterface):
    def initialize(self, version, build_data):
        source = Path(self.root, "src")
        protos = Path(self.root, "../../common/proto").resolve()
        # A source distribution contains the generated files instead of the protocol buffers.
        if not protos.is_dir() and (source / "fulcrum/v1/kv_pb2.py").exists():
            return

        files = [str(protos / f"fulcrum/v1/{name}.proto") for name in NAMES]
        if protoc.main(["protoc", f"-I{protos}", f"--python_out={source}", f"--pyi_out={source}", *files]):
            raise RuntimeError(f"cannot compile the protocol buffers in {protos}; build in a complete checkout")

        (source / "fulcrum/v1/__init__.py").write_text('"""Generated messages of the gRPC API."""\n')
        for name in NAMES:
            module = source / f"fulcrum/v1/{name}_pb2.py"
            module.write_text(VERSION_CHECK.sub("", module.read_text()))
