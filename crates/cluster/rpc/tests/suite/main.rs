//! Integration tests for the inter-node gRPC clients and servers over real sockets.

mod client;
mod support;
mod tls;
