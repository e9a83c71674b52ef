//! Tests of the whole store, on simulated and real disks.

#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

mod compression;
mod conformance;
mod corruption;
mod crash;
mod example;
mod golden;
mod large_files;
mod lying_disk;
mod opening;
mod publication;
mod support;
mod syncs;
mod threads;
mod transfer;
