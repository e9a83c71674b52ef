//! The flow-control windows for requests. They grow while a client uploads and the memory budget allows it.
//!
//! A request can arrive in one round trip only if it fits its stream's *initial* window. The node therefore grows the
//! windows by raising `INITIAL_WINDOW_SIZE`, which applies to all streams of the connection. `[RFC 9113 §6.9.2]`

use std::mem;
use std::sync::Arc;

use super::frames::{INITIAL_WINDOW_SIZE, Output};
use crate::limits::windows::{
    CONNECTION_WINDOW_BYTES, MIN_UPLOAD_BYTES, MIN_UPLOAD_FRAME_BYTES, STREAM_WINDOW_BYTES,
    WINDOW_GROWTH_BYTES,
};
use crate::service::{Account, WindowGrant};

pub(super) struct ReceiveWindows {
    /// The increment for the next connection-level WINDOW_UPDATE. Credit that was already sent cannot be revoked, so
    /// the node shrinks the window by deducting from future increments. The value can therefore be negative.
    pending_increment: i64,
    /// Bytes received in large `DATA` frames during the current interval.
    uploaded: usize,
    /// The memory budget's permission to enlarge the windows. Held until the client acknowledges that the windows have
    /// shrunk again.
    grant: Option<WindowGrant>,
    is_grown: bool,
    unacknowledged_settings: u32,
    /// The highest stream ID that may have used the enlarged window.
    grown_through: u32,
}

impl ReceiveWindows {
    /// The initial state, just after the node has sent its first SETTINGS frame.
    pub(super) const fn new() -> Self {
        Self {
            pending_increment: 0,
            uploaded: 0,
            grant: None,
            is_grown: false,
            unacknowledged_settings: 1,
            grown_through: 0,
        }
    }

    pub(super) const fn on_data(&mut self, bytes: usize) {
        self.pending_increment += bytes as i64;
        if bytes >= MIN_UPLOAD_FRAME_BYTES {
            self.uploaded = self.uploaded.saturating_add(bytes);
        }
    }

    pub(super) fn on_settings_ack(&mut self, last_stream: u32) {
        self.unacknowledged_settings = self.unacknowledged_settings.saturating_sub(1);
        if self.unacknowledged_settings == 0 && !self.is_grown && self.grant.is_some() {
            self.grant = None;
            self.grown_through = last_stream;
        }
    }

    /// The window that the node enforces for a stream.
    pub(super) const fn stream_window(&self, id: u32) -> usize {
        if id <= self.grown_through { STREAM_WINDOW_BYTES + WINDOW_GROWTH_BYTES } else { STREAM_WINDOW_BYTES }
    }

    /// Whether a window update is due. It may be withheld until enough of the client's requests have finished.
    pub(super) const fn is_update_due(&self) -> bool {
        self.pending_increment >= CONNECTION_WINDOW_BYTES as i64 / 4
    }

    /// Resizes the windows to fit the memory budget, and replenishes the connection window.
    pub(super) fn update(&mut self, account: &Arc<Account>, out: &mut Output) {
        match &self.grant {
            None if self.uploaded >= MIN_UPLOAD_BYTES => self.try_grow(account, out),
            Some(grant) if self.is_grown && !grant.fits_budget() => self.shrink(out),
            _ => {}
        }
        if self.is_update_due() && !account.is_saturated() {
            out.window_update(0, u32::try_from(mem::take(&mut self.pending_increment)).unwrap_or(u32::MAX));
        }
    }

    /// Shrinks the windows of a client that has stopped uploading, so that another connection can get the grant.
    pub(super) fn end_interval(&mut self, out: &mut Output) {
        if self.is_grown && self.uploaded < MIN_UPLOAD_BYTES {
            self.shrink(out);
        }
        self.uploaded = 0;
    }

    fn try_grow(&mut self, account: &Arc<Account>, out: &mut Output) {
        self.grant = WindowGrant::try_new(account);
        if self.grant.is_none() {
            self.uploaded = 0;
            return;
        }
        self.is_grown = true;
        self.grown_through = u32::MAX;
        self.pending_increment += WINDOW_GROWTH_BYTES as i64;
        self.announce(STREAM_WINDOW_BYTES + WINDOW_GROWTH_BYTES, out);
    }

    fn shrink(&mut self, out: &mut Output) {
        self.is_grown = false;
        self.uploaded = 0;
        self.pending_increment -= WINDOW_GROWTH_BYTES as i64;
        self.announce(STREAM_WINDOW_BYTES, out);
    }

    fn announce(&mut self, stream_window: usize, out: &mut Output) {
        self.unacknowledged_settings += 1;
        out.settings(&[(INITIAL_WINDOW_SIZE, stream_window)]);
    }
}
