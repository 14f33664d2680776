//! The generated client stubs.
#![allow(missing_docs, unreachable_pub, clippy::all)]

tonic::include_proto!("etcdserverpb");
tonic::include_proto!("v3lockpb");
tonic::include_proto!("trilithpb");
