//! The code that the integration tests, chaos and the gRPC benchmark share. Each includes it with `#[path]`.
//!
//! `cluster` and `node` run real processes, which `production` configures as the manual recommends. `http2` is a raw
//! gRPC client, `noise` is a misbehaving client, and `etcd_client` imitates etcd's Go client.

#![allow(dead_code, reason = "each program uses only a part of the kit")]

pub(crate) mod addresses;
pub(crate) mod cluster;
pub(crate) mod etcd_client;
pub(crate) mod frames;
pub(crate) mod http2;
pub(crate) mod mock_bucket;
pub(crate) mod node;
pub(crate) mod noise;
pub(crate) mod production;
pub(crate) mod programs;
pub(crate) mod requests;
mod socket;
pub(crate) mod tls;
pub(crate) mod waiting;
