"""Exercises grpcio on one target: a put, a get, and a watch. "tls+" before the target selects TLS.

The few messages are encoded by hand, so that no code has to be generated.
"""

import os
import sys
from pathlib import Path

import grpc

TIMEOUT_SECONDS = 30


def field(number: int, content: bytes) -> bytes:
    """Encodes a length-delimited protobuf field of less than 128 bytes."""
    return bytes([number << 3 | 2, len(content)]) + content


def connect(target: str) -> grpc.Channel:
    """Opens a channel that spreads its calls over all addresses of the target."""
    options = [("grpc.lb_policy_name", "round_robin")]
    if not target.startswith("tls+"):
        return grpc.insecure_channel(target, options)
    if target.startswith("tls+ipv4:"):
        # A list of addresses is no name that a certificate could have.
        options.append(("grpc.ssl_target_name_override", "all.test"))
    credentials = grpc.ssl_channel_credentials(Path(os.environ["CA_FILE"]).read_bytes())
    return grpc.secure_channel(target.removeprefix("tls+"), credentials, options)


def exercise(channel: grpc.Channel, key: bytes) -> None:
    """Writes the key, and sees it by a watch and by a get; raises otherwise."""
    create = field(1, field(1, key))
    watch = channel.stream_stream("/etcdserverpb.Watch/Watch")
    responses = watch(iter([create]), timeout=TIMEOUT_SECONDS)
    next(responses)
    put = channel.unary_unary("/etcdserverpb.KV/Put")
    put(field(1, key) + field(2, b"value"), timeout=TIMEOUT_SECONDS)
    get = channel.unary_unary("/etcdserverpb.KV/Range")
    for response in (next(responses), get(field(1, key), timeout=TIMEOUT_SECONDS)):
        if field(1, key) not in response or field(5, b"value") not in response:
            raise AssertionError(response)
    responses.cancel()


def main() -> None:
    """Runs several rounds, so that requests refer to earlier headers."""
    with connect(sys.argv[1]) as channel:
        for round_number in range(3):
            exercise(channel, f"{os.getpid()}/{round_number}".encode())


if __name__ == "__main__":
    main()
