"""Makes one CSI call, and prints the response as JSON, or the error's code and message.

Usage: csi-call.py DESCRIPTORS ADDRESS METHOD [JSON]
"""

import json
import pathlib
import sys

import grpc
from google.protobuf import (
    descriptor_pb2,
    descriptor_pool,
    json_format,
    message_factory,
)

descriptors, address, name, *body = sys.argv[1:]
pool = descriptor_pool.DescriptorPool()
for file in descriptor_pb2.FileDescriptorSet.FromString(
    pathlib.Path(descriptors).read_bytes()
).file:
    pool.Add(file)
services = pool.FindFileByName("csi.proto").services_by_name.values()
service = next(it for it in services if name in it.methods_by_name)
method = service.methods_by_name[name]
factory = message_factory.MessageFactory(pool)
request = json_format.Parse(
    body[0] if body else "{}", factory.GetPrototype(method.input_type)()
)
with grpc.insecure_channel(
    address, options=[("grpc.default_authority", "localhost")]
) as channel:
    try:
        response = channel.unary_unary(f"/{service.full_name}/{name}")(
            request.SerializeToString(), timeout=240
        )
    except grpc.RpcError as error:
        sys.exit(f"{error.code().name}: {error.details()}")
message = factory.GetPrototype(method.output_type).FromString(response)
print(json.dumps(json_format.MessageToDict(message, preserving_proto_field_name=True)))
