"""Generates the package `fulcrum.v1` from the protocol buffers of the repository during each build."""

from pathlib import Path

from grpc_tools import protoc
from hatchling.builders.hooks.plugin.interface import BuildHookInterface


class GenerateMessages(BuildHookInterface):
    def initialize(self, version, build_data):
        source = Path(self.root, "src")
        protos = Path(self.root, "../../common/proto").resolve()
        # A source distribution contains the generated files instead of the protocol buffers.
        if not protos.is_dir() and (source / "fulcrum/v1/kv_pb2.py").exists():
            return
        files = [str(protos / f"fulcrum/v1/{name}.proto") for name in ("admin", "kv", "transactions", "types")]
        if protoc.main(["protoc", f"-I{protos}", f"--python_out={source}", f"--pyi_out={source}", *files]):
            raise RuntimeError(f"cannot compile the protocol buffers in {protos}; build in a complete checkout")
        (source / "fulcrum/v1/__init__.py").write_text('"""Generated messages of the gRPC API."""\n')
