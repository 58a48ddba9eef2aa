//! How the programs of dfs talk to each other, over the network of an `Env`: TLS with its credentials, gRPC,
//! and the chunk stream.

pub mod chunk_stream;
pub mod rpc;
pub mod tls;
