"""Announces a driver to kubelet, in place of node-driver-registrar. Arguments: SOCKET DRIVER ENDPOINT."""

import sys
from concurrent.futures import ThreadPoolExecutor

import grpc

from .csi import encode, message

INFO = message(type=str, name=str, endpoint=str, versions=[str])


def serve(socket, driver, endpoint):
    info = encode(INFO, {"type": "CSIPlugin", "name": driver, "endpoint": endpoint, "versions": ["1.0.0"]})
    methods = {
        "GetInfo": grpc.unary_unary_rpc_method_handler(lambda *_: info),
        "NotifyRegistrationStatus": grpc.unary_unary_rpc_method_handler(lambda *_: b""),
    }
    service = grpc.method_handlers_generic_handler("pluginregistration.Registration", methods)

    server = grpc.server(ThreadPoolExecutor(1), [service])
    server.add_insecure_port(f"unix://{socket}")
    server.start()
    server.wait_for_termination()


if __name__ == "__main__":
    serve(*sys.argv[1:])
