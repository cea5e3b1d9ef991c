"""Runs one operation for tests/clients/degraded, and prints the error that the application sees."""

import sys

import grpc
from client import TIMEOUT_SECONDS, connect

CALLS = {"put": "KV/Put", "get": "KV/Range"}
STREAMS = {"watch": "Watch/Watch", "keep-alive": "Lease/LeaseKeepAlive"}


def main() -> None:
    """Sends an empty request, because the mock ignores its fields."""
    operation, addresses = sys.argv[1:]
    with connect(f"ipv4:{addresses}") as channel:
        try:
            if operation in CALLS:
                call = channel.unary_unary(f"/etcdserverpb.{CALLS[operation]}")
                call(b"", timeout=TIMEOUT_SECONDS)
            else:
                stream = channel.stream_stream(f"/etcdserverpb.{STREAMS[operation]}")
                list(stream(iter([b""]), timeout=TIMEOUT_SECONDS))
        except grpc.RpcError as error:
            print("the application sees:", error.code(), error.details())


if __name__ == "__main__":
    main()
