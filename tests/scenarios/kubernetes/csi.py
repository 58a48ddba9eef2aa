"""A CSI client that makes the calls of the sidecars and of kubelet. Messages are dictionaries."""

import grpc

from harness.basics import wait_for

SINGLE_NODE_WRITER, MULTI_NODE_READER, MULTI_NODE_WRITER, SINGLE_POD_WRITER = 1, 3, 5, 6


def message(**fields):
    """The fields are numbered in order. A list stands for a repeated field, and `dict` for a map."""
    return fields


PAIR = message(key=str, value=str)
MOUNT = message(fs_type=str, flags=[str], group=str)
CAPABILITY = message(block={}, mount=MOUNT, access=message(mode=int))
RANGE = message(required=int, limit=int)
SOURCE = message(snapshot=message(id=str), volume=message(id=str))
VOLUME = message(bytes=int, id=str, context=dict, source=SOURCE)
SNAPSHOT = message(bytes=int, id=str, volume=str, created=message(seconds=int), ready=int)
USAGE = message(available=int, total=int, used=int, unit=int)
AT_PATH = message(volume=str, path=str)
CALLS = {
    "Probe": ({}, message(ready=message(value=int))),
    "GetPluginInfo": ({}, message(name=str, version=str)),
    "CreateVolume": (
        message(name=str, range=RANGE, capabilities=[CAPABILITY], parameters=dict, secrets=dict, source=SOURCE),
        message(volume=VOLUME),
    ),
    "DeleteVolume": (message(volume=str), {}),
    "ListVolumes": (message(limit=int, token=str), message(entries=[message(volume=VOLUME)], token=str)),
    "ControllerExpandVolume": (message(volume=str, range=RANGE), message(bytes=int)),
    "CreateSnapshot": (message(volume=str, name=str), message(snapshot=SNAPSHOT)),
    "DeleteSnapshot": (message(snapshot=str), {}),
    "ListSnapshots": (message(limit=int, token=str, volume=str), message(entries=[message(snapshot=SNAPSHOT)])),
    "NodeStageVolume": (
        message(volume=str, published=dict, staging=str, capability=CAPABILITY, secrets=dict, context=dict),
        {},
    ),
    "NodeUnstageVolume": (AT_PATH, {}),
    "NodePublishVolume": (
        message(volume=str, published=dict, staging=str, target=str, capability=CAPABILITY, read_only=int),
        {},
    ),
    "NodeUnpublishVolume": (AT_PATH, {}),
    "NodeGetVolumeStats": (AT_PATH, message(usage=[USAGE], condition=message(abnormal=int, text=str))),
}


def varint(number):
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + varint(number >> 7)


def read_varint(stream):
    byte = next(stream, 0)
    return byte if byte < 128 else byte & 127 | read_varint(stream) << 7


def encode_field(number, kind, value):
    if kind is int:
        return varint(number << 3) + varint(value % 2**64)
    if kind is dict:
        return encode_field(number, [PAIR], [{"key": key, "value": text} for key, text in value.items()])
    if isinstance(kind, list):
        return b"".join(encode_field(number, kind[0], one) for one in value)
    data = str(value).encode() if kind is str else encode(kind, value)
    return varint(number << 3 | 2) + varint(len(data)) + data


def encode(fields, values):
    return b"".join(encode_field([*fields].index(name) + 1, fields[name], value) for name, value in values.items())


def decode_field(kind, found):
    if kind is int:
        return sum(found)
    if kind is dict:
        return {pair["key"]: pair["value"] for pair in decode_field([PAIR], found)}
    if isinstance(kind, list):
        return [decode_field(kind[0], [one]) for one in found]
    return b"".join(found).decode() if kind is str else decode(kind, b"".join(found))


def decode(fields, data):
    found = {}
    stream = iter(data)
    while tag := read_varint(stream):
        number = read_varint(stream)
        found.setdefault(tag >> 3, []).append(bytes(next(stream) for _ in range(number)) if tag & 7 else number)
    return {name: decode_field(kind, found.get(at, [])) for at, (name, kind) in enumerate(fields.items(), 1)}


def capability(mode=MULTI_NODE_WRITER, **mount):
    return {"mount": mount, "access": {"mode": mode}}


class Client:
    def __init__(self, socket):
        self.socket = socket

    def call(self, method, **values):
        is_identity = method in ("Probe", "GetPluginInfo")
        service = "Node" if method.startswith("Node") else "Identity" if is_identity else "Controller"
        request, response = CALLS[method]

        # As the clients of Kubernetes do.
        options = [("grpc.default_authority", "localhost"), ("grpc.use_local_subchannel_pool", 1)]
        with grpc.insecure_channel(f"unix://{self.socket}", options) as channel:
            send = channel.unary_unary(f"/csi.v1.{service}/{method}")
            return decode(response, send(encode(request, values), timeout=120))

    def wait_ready(self):
        wait_for("the driver listens", lambda: code(self.call, "Probe") == "OK")
        return self

    def create(self, name, size, **more):
        """Returns the volume's id."""
        request = {"name": name, "range": {"required": size}, "capabilities": [capability()]} | more
        return self.call("CreateVolume", **request)["volume"]["id"]


def code(function, *arguments, **values):
    try:
        function(*arguments, **values)
    except grpc.RpcError as error:
        return error.code().name
    return "OK"
