"""Writes and reads records with Confluent's serializers. The cases match those of ../cases_test.go by name.

    peer.py write URL NAME...    registers the cases' schemas, and prints their records
    peer.py read URL             checks that each record on standard input has its case's value

Records are a JSON list of objects with the fields case, subject and data.
"""

import base64
import json
import sys
import tempfile
from collections import namedtuple
from datetime import date, datetime, time, timezone
from decimal import Decimal
from importlib.resources import files
from pathlib import Path
from uuid import UUID

from confluent_kafka.schema_registry import Schema, SchemaReference, SchemaRegistryClient
from confluent_kafka.schema_registry.avro import AvroDeserializer, AvroSerializer
from confluent_kafka.schema_registry.json_schema import JSONDeserializer, JSONSerializer
from confluent_kafka.schema_registry.protobuf import ProtobufDeserializer, ProtobufSerializer
from confluent_kafka.serialization import SerializationContext
from google.protobuf import descriptor_pb2, json_format, message_factory
from grpc_tools import protoc

HERE = Path(__file__).parent
TOPIC_NAMES = {"subject.name.strategy.type": "TOPIC"}

# serializer and deserializer are functions of a registry client.
Case = namedtuple("Case", "subject value serializer deserializer")


def load(name):
    return json.loads((HERE / name).read_text())


def with_references(client, kind, schema, references):
    """Returns the Schema, after registering its references, which are tuples of a name, a schema and its own references."""
    registered = []
    for name, target, nested in references:
        target = with_references(client, kind, target, nested)
        client.register_schema(name, target)
        registered.append(SchemaReference(name, name, client.get_versions(name)[-1]))
    return Schema(json.dumps(schema), kind, registered)


def avro(subject, schema, value, references=()):
    def serializer(client):
        # Given text, the client rewrites a primitive schema as an object.
        given = with_references(client, "AVRO", schema, references) if references else json.dumps(schema)
        return AvroSerializer(client, given, conf=TOPIC_NAMES)

    return Case(subject, value, serializer, lambda client: AvroDeserializer(client, conf=TOPIC_NAMES))


def avro_with_branches(subject, schema, value, references=()):
    """For a value that gives each record of a union as a tuple of its name and its value."""
    case = avro(subject, schema, value, references)
    return case._replace(deserializer=lambda client: AvroDeserializer(client, return_record_name=True, conf=TOPIC_NAMES))


def framed_json(subject, schema, value, references=()):
    return Case(
        subject,
        value,
        lambda client: JSONSerializer(with_references(client, "JSON", schema, references), client, conf=TOPIC_NAMES),
        lambda client: JSONDeserializer(None, schema_registry_client=client, conf=TOPIC_NAMES),
    )


class StrictProtobufDeserializer(ProtobufDeserializer):
    """Also requires that the record's indexes select the expected message. The client only checks that they are in range."""

    def __call__(self, data, ctx):
        # The client reads only descriptors, and these registries serve text as it is. It then has to do without the registry.
        if ";" in self._registry.get_schema(int.from_bytes(data[1:5], "big"), fmt="serialized").schema_str:
            return ProtobufDeserializer(self._msg_class, TOPIC_NAMES)(data, ctx)

        self.selected = []
        message = super().__call__(data, ctx)
        if self.selected[0] != message.DESCRIPTOR.full_name:
            raise ValueError(f"the indexes select {self.selected[0]}")
        return message

    def _get_message_desc(self, *args):
        descriptor = super()._get_message_desc(*args)
        self.selected.append(descriptor.full_name)
        return descriptor


def protobuf(subject, message, fields):
    return Case(
        subject,
        json_format.ParseDict(fields, message()),
        lambda client: ProtobufSerializer(message, client, TOPIC_NAMES),
        lambda client: StrictProtobufDeserializer(message, TOPIC_NAMES, client),
    )


def compile_messages(*folders):
    includes = [f"-I{folder}" for folder in (*folders, files("grpc_tools") / "_proto")]
    with tempfile.NamedTemporaryFile() as out:
        if protoc.main(["protoc", *includes, "--include_imports", f"-o{out.name}", "shop/price.proto"]) != 0:
            sys.exit("protoc failed")
        return message_factory.GetMessages(descriptor_pb2.FileDescriptorSet.FromString(out.read()).file)


def record(name, /, **fields):
    return {"type": "record", "name": name, "namespace": "shop", "fields": [{"name": n, "type": t} for n, t in fields.items()]}


def status(*symbols):
    return {"type": "enum", "name": "Status", "symbols": symbols}


def revenue(precision, scale):
    decimal = {"logicalType": "decimal", "precision": precision, "scale": scale}
    return record("Revenue", gross={"type": "bytes", **decimal}, tax=["null", {"type": "fixed", "name": "Tax", "size": 9, **decimal}])


def avro_cases():
    older = record("Order", id="string", amount="int", status=status("PAID"))
    newer = record(
        "Order", notes={"type": "array", "items": "string"}, currency="string", id="string", cents="long",
        status=status("LOST", "PAID", "UNKNOWN"),
    )
    city = ("shop.City", record("City", name="string"), [])
    diamond = [(f"shop.{name}", record(name, city="shop.City"), [city]) for name in ("Depot", "Store")]

    deposit, withdrawal = ("shop.Deposit", {"cents": 5}), ("shop.Withdrawal", {"cents": 5})
    kinds = [(f"shop.{name}", record(name, cents="long"), []) for name in ("Deposit", "Withdrawal")]
    transfer = avro_with_branches("transfers-value", ["shop.Deposit", "shop.Withdrawal"], withdrawal, kinds)
    refund = {"gross": Decimal("-1.28"), "tax": Decimal("999999.9")}

    return {
        "avro-string-key": avro("orders-key", "string", "Zürich ☕"),
        "avro-long-key": avro("numbers-key", "long", -(2**63)),
        "avro-bytes-key": avro("blobs-key", "bytes", b"\x02\xff"),
        "avro-older": avro("orders-value", older, {"id": "o1", "amount": -5, "status": "PAID"}),
        "avro-record": avro("orders-value", load("order.avsc"), {"id": "o2", "cents": 2**53 + 1, "status": "PAID", "currency": "CHF"}),
        "avro-newer": avro("orders-value", newer, {"notes": ["a"], "currency": "USD", "id": "o3", "cents": 7, "status": "LOST"}),
        "avro-unions": avro("unions-value", load("unions.avsc"), {
            "absent": None, "zero": 0, "mixed": [None, 3, "3", True], "weights": {"a": 0.1}, "payment": {"iban": "CH93"},
        }),
        "avro-branches": avro_with_branches("ledgers-value", load("ledger.avsc"), {
            "entries": [withdrawal, deposit, None, "fee"],
        }),
        "avro-marked-branch": avro_with_branches("ledgers-value", load("ledger.avsc"), {"entries": [withdrawal]}),
        "avro-kinds": transfer,
        "avro-one-kind": transfer,
        "avro-narrower-decimals": avro("revenues-value", revenue(12, 2), refund),
        "avro-decimals": avro("revenues-value", load("revenue.avsc"), refund),
        "avro-wider-decimals": avro("revenues-value", revenue(20, 6), refund),
        "avro-logical": avro("logical-value", load("logical.avsc"), {
            "day": date(1969, 12, 31),
            "clock": time(13, 0, 0, 1),
            "millis": datetime(2024, 2, 29, 12, 0, 0, 123000, timezone.utc),
            "micros": datetime(2024, 2, 29, 12, 0, 0, 123456, timezone.utc),
            "id": UUID("00112233-4455-4677-8899-aabbccddeeff"),
            "amount": Decimal("1.29"),
            "rate": Decimal("-0.0001"),
        }),
        "avro-references": avro("routes-value", record("Route", origin="shop.Depot", target="shop.Store"), {
            "origin": {"city": {"name": "Bern"}}, "target": {"city": {"name": "Oslo"}},
        }, diamond),
    }


def protobuf_cases():
    current, later = compile_messages(HERE), compile_messages(HERE / "next", HERE)
    price = current["interop.Price"]
    tea = {"sku": "tea", "amount": {"cents": -250, "currency": "EUR"}}

    return {
        "protobuf-plain": protobuf("money-value", current["interop.Money"], tea["amount"]),
        "protobuf-key": protobuf("prices-key", current["interop.Key"], {"sku": "tea"}),
        "protobuf-second": protobuf("prices-value", price, {
            **tea, "since": "2024-02-29T12:00:00.123456789Z", "valid": "1.5s", "stock": 0,
            "labels": {"kind": "green"}, "tiers": [{"quantity": 10}], "percent": 0,
        }),
        "protobuf-empty": protobuf("prices-value", price, {}),
        "protobuf-nested": protobuf("tiers-value", message_factory.GetMessageClass(price.DESCRIPTOR.nested_types_by_name["Tier"]), {"quantity": 10}),
        "protobuf-newer": protobuf("regional-value", later["interop.Price"], {**tea, "region": "north"}),
        "protobuf-moved-key": protobuf("regional-key", later["interop.Key"], {"sku": "tea"}),
    }


def json_cases():
    customer = load("customer.json")
    newer = {**customer, "properties": {**customer["properties"], "rank": {"type": "number"}}}
    account = {"title": "Account", "type": "object", "properties": {"owner": {"$ref": "customer.json"}}}

    return {
        "json-key": framed_json("customers-key", load("name.json"), "Zürich ☕"),
        "json-object": framed_json("customers-value", customer, {
            "id": 2**53 + 1, "name": "<Zoë> 🍵", "since": "2024-02-29T12:00:00.123456789Z", "tags": ["new"],
        }),
        "json-newer": framed_json("customers-value", newer, {"id": 2, "name": None, "rank": 0.5}),
        "json-references": framed_json("accounts-value", account, {"owner": {"id": 3, "name": None}}, [("customer.json", customer, [])]),
    }


def context(subject):
    return SerializationContext(*subject.rsplit("-", 1))


def write(client, cases, names):
    records = []
    for name in names:
        case = cases[name]
        data = case.serializer(client)(case.value, context(case.subject))
        records.append({"case": name, "subject": case.subject, "data": base64.b64encode(data).decode()})
    json.dump(records, sys.stdout)


def read(client, cases):
    failures = []
    for given in json.load(sys.stdin):
        case = cases[given["case"]]
        try:
            value = case.deserializer(client)(base64.b64decode(given["data"]), context(given["subject"]))
        except Exception as error:
            value = error
        if value != case.value:
            failures.append(f"{given}: got {value!r}, want {case.value!r}")
    sys.exit("\n".join(failures) or None)


def main(command, url, *names):
    client = SchemaRegistryClient({"url": url, "max.retries": 0})
    cases = avro_cases() | protobuf_cases() | json_cases()
    if command == "write":
        write(client, cases, names)
    else:
        read(client, cases)


if __name__ == "__main__":
    main(*sys.argv[1:])
