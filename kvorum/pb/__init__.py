"""The API's protobuf messages. `make proto` generates `*_pb2` and `plain_schema` from proto/; do not edit them."""
