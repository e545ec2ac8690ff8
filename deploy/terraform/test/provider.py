"""A stub Terraform provider that has a schema and does nothing. For `terraform validate`, and for tests that mock the provider.

usage: provider.py SCHEMA ADDRESS, where SCHEMA is the output of `terraform providers schema -json` and ADDRESS is a provider in it.
"""

import json
import os
import sys

import tf.provider
from tf.gen import tfplugin_pb2 as proto
from tf.gen import tfplugin_pb2_grpc as grpc
from tf.runner import run_provider


def block(described):
    attributes = [
        proto.Schema.Attribute(name=name, type=json.dumps(of.pop("type")).encode(), **of)
        for name, of in described.get("attributes", {}).items()
    ]
    blocks = [
        proto.Schema.NestedBlock(
            type_name=name,
            nesting=of["nesting_mode"].upper(),
            block=block(of["block"]),
            min_items=of.get("min_items", 0),
            max_items=of.get("max_items", 0),
        )
        for name, of in described.get("block_types", {}).items()
    ]
    return proto.Schema.Block(attributes=attributes, block_types=blocks)


def schema(described):
    return proto.Schema(version=described["version"], block=block(described["block"]))


class Provider(grpc.ProviderServicer):
    def __init__(self, described):
        self.schemas = proto.GetProviderSchema.Response(
            provider=schema(described["provider"]),
            resource_schemas={name: schema(of) for name, of in described["resource_schemas"].items()},
            data_source_schemas={name: schema(of) for name, of in described["data_source_schemas"].items()},
        )

    def GetProviderSchema(self, request, context):
        return self.schemas

    def GetFunctions(self, request, context):
        return proto.GetFunctions.Response()

    def ValidateProviderConfig(self, request, context):
        return proto.ValidateProviderConfig.Response()

    def ValidateResourceConfig(self, request, context):
        return proto.ValidateResourceConfig.Response()

    def ValidateDataResourceConfig(self, request, context):
        return proto.ValidateDataResourceConfig.Response()

    def StopProvider(self, request, context):
        return proto.StopProvider.Response()


_, path, address = sys.argv
with open(path, encoding="utf-8") as file:
    provider = Provider(json.load(file)["provider_schemas"][address])
# The tf package expects providers written against its own API. Replace its servicer to handle Terraform's calls directly.
tf.provider.ProviderServicer = lambda _: provider
run_provider(None, ["provider"])
sys.stdout.flush()
os._exit(0)  # the gRPC threads would delay a normal exit by seconds
