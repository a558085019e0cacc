"""The wire format of domain objects and the definitions of the gRPC methods."""
