//! Reduces an S3 error response to its code and message, with credentials redacted.
//!
//! Invariant (no secret): some S3 errors echo the signed request, including the session token. Errors appear in logs
//! and status output, so only those two fields are kept, and secret header values are removed from them.

use hyper::HeaderMap;

const MAX_FIELD_CHARS: usize = 300;

/// Returns the credentials in a request, in every form in which a response might echo them.
pub(super) fn secrets(headers: &HeaderMap, query: Option<&str>) -> Vec<String> {
    let is_secret =
        |name: &str| ["token", "authorization", "customer-key"].iter().any(|part| name.contains(part));
    let headers = headers
        .iter()
        .filter(|(name, _)| is_secret(name.as_str()))
        .filter_map(|(_, value)| value.to_str().ok());
    let pairs = query.unwrap_or_default().split('&').filter_map(|pair| pair.split_once('='));
    let values = headers.chain(pairs.filter(|(name, _)| *name == "WebIdentityToken").map(|(_, value)| value));
    // A secret may be echoed URL-encoded, so also redact the fragments that encoding leaves unchanged.
    let parts = |value: &str| {
        value
            .split(['+', '/', '=', '%'])
            .filter(|part| part.len() >= 12)
            .map(str::to_owned)
            .collect::<Vec<_>>()
    };
    values
        .flat_map(|value| [value.to_owned()].into_iter().chain(parts(value)))
        .filter(|value| !value.is_empty())
        .collect()
}

pub(super) fn summary(body: &[u8], secrets: &[String]) -> String {
    let body = secrets
        .iter()
        .fold(String::from_utf8_lossy(body).into_owned(), |body, secret| body.replace(secret, "…"));
    let field = |name: &str| {
        let (_, rest) = body.split_once(&format!("<{name}>"))?;
        let text: String =
            rest.split('<').next()?.chars().filter(|c| !c.is_control()).take(MAX_FIELD_CHARS).collect();
        Some(text).filter(|text| !text.is_empty())
    };
    [field("Code"), field("Message")].into_iter().flatten().collect::<Vec<_>>().join(": ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_keeps_its_code_and_its_message_but_no_token() {
        let token = "FwoGZXIvYXdzEBYaD+abcdefghijklmnop/qrstuvwxyz012345==";
        let headers =
            HeaderMap::from_iter([("x-amz-security-token".parse().unwrap(), token.parse().unwrap())]);
        let encoded = token.replace('+', "%2B").replace('/', "%2F");
        let body = format!(
            "<Error><Code>Bad</Code><Message>got {token} or {encoded}</Message><Request>other</Request></Error>"
        );
        assert_eq!(summary(body.as_bytes(), &secrets(&headers, None)), "Bad: got … or …%2B…%2F…==");
        assert_eq!(summary(format!("<html>{token}").as_bytes(), &[]), "");
    }
}
