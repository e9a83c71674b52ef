//! HTTP on the client port: the connections, the routes of the etcd API, and the pages for operators.

mod calls;
mod connection;
mod gate;
mod header_timer;
mod health;
mod http2;
mod keys;
mod pages;
mod rebinding;
mod routes;
mod top;
mod ui;
mod websocket;

pub(super) use connection::{Sniffed, Version, serve, serve_with};
pub(super) use gate::{Unanswered, read_more, refuse_call};
pub(crate) use http2::Resources;
