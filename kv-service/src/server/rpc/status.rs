//! gRPC status codes and messages, and their HTTP equivalents.

use std::borrow::Cow;

use hyper::StatusCode;
use hyper::header::{HeaderMap, HeaderName, HeaderValue};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};

use crate::limits::MAX_ERROR_TEXT_BYTES;

const STATUS: HeaderName = HeaderName::from_static("grpc-status");

/// The gRPC status codes that the node uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Code {
    Unknown = 2,
    InvalidArgument = 3,
    DeadlineExceeded = 4,
    NotFound = 5,
    PermissionDenied = 7,
    ResourceExhausted = 8,
    FailedPrecondition = 9,
    OutOfRange = 11,
    Unimplemented = 12,
    Internal = 13,
    Unavailable = 14,
    DataLoss = 15,
    Unauthenticated = 16,
}

/// A gRPC error. Clients recognise some errors by their text, which must therefore match etcd's exactly.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Status {
    pub(crate) code: Code,
    pub(crate) text: Cow<'static, str>,
    /// Whether the connection closes after this error, once its other calls have ended.
    pub(crate) closes_connection: bool,
    /// Whether the node has refused the call only because it is busy.
    pub(crate) is_overload: bool,
}

impl Status {
    pub(crate) fn new(code: Code, text: impl Into<Cow<'static, str>>) -> Self {
        let mut text = text.into();
        if text.len() > MAX_ERROR_TEXT_BYTES {
            text = format!("{}…", &text[..text.floor_char_boundary(MAX_ERROR_TEXT_BYTES)]).into();
        }
        Self { code, text, closes_connection: false, is_overload: false }
    }

    /// Returns the equivalent HTTP status, for JSON clients.
    pub(crate) const fn http(&self) -> StatusCode {
        match self.code {
            Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => StatusCode::BAD_REQUEST,
            Code::NotFound => StatusCode::NOT_FOUND,
            Code::PermissionDenied => StatusCode::FORBIDDEN,
            Code::Unauthenticated => StatusCode::UNAUTHORIZED,
            Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
            Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
            Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
            Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
            Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
        }
    }
}

/// Adds the result of a call to the headers or trailers of a response.
pub(crate) fn set_grpc_status(headers: &mut HeaderMap, result: Result<(), &Status>) {
    const MESSAGE: HeaderName = HeaderName::from_static("grpc-message");
    match result {
        Ok(()) => drop(headers.insert(STATUS, HeaderValue::from_static("0"))),
        Err(status) => {
            headers.insert(STATUS, HeaderValue::from(status.code as u16));
            let text = HeaderValue::from_str(&percent_encode(&status.text)).expect("escaped text is ASCII");
            headers.insert(MESSAGE, text);
        }
    }
}

/// Returns the status code set by [`set_grpc_status`], or [`Code::Unknown`] if there is none.
pub(crate) fn result_code(headers: &HeaderMap) -> usize {
    let code = headers.iter().find(|(name, _)| **name == STATUS);
    code.and_then(|(_, code)| code.to_str().ok()?.parse().ok()).unwrap_or(Code::Unknown as usize)
}

/// Escapes all bytes that an HTTP header cannot contain, as gRPC requires.
fn percent_encode(text: &str) -> String {
    const ESCAPED: &AsciiSet = &CONTROLS.add(b'%');
    utf8_percent_encode(text, ESCAPED).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_status_message_is_percent_encoded() {
        let status = Status::new(Code::NotFound, "50% of \u{e9}\n");
        let mut headers = HeaderMap::new();
        set_grpc_status(&mut headers, Err(&status));
        assert_eq!(headers["grpc-status"], "5");
        assert_eq!(headers["grpc-message"], "50%25 of %C3%A9%0A");
    }
}
