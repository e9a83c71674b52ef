//! HTTP on the client port: the connections, the routes of the etcd API, and the pages for operators.

mod calls;
mod connection;
mod header_timer;
mod health;
mod http2;
mod keys;
mod pages;
mod rebinding;
mod routes;
mod shedding;
mod top;
mod ui;
mod websocket;

pub(super) use connection::{Sniffed, Version, serve, serve_with};
pub(crate) use http2::{Resources, await_request, read_more};
pub(super) use shedding::refuse_while_starting;
