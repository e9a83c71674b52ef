//! Reads the S3 configuration from environment variables, and warns about those that are ignored.

use std::collections::BTreeMap;
use std::env;
use std::io::{self, ErrorKind};
use std::path::PathBuf;

use hyper::Uri;
use hyper_util::client::proxy::matcher::Matcher;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use raft_net::internal::shown_path;

const CA_BUNDLE: &str = "AWS_CA_BUNDLE";
const KEY_ID: &str = "AWS_ACCESS_KEY_ID";
const NO_METADATA: &str = "AWS_EC2_METADATA_DISABLED";
const TOKEN_FILE: &str = "AWS_WEB_IDENTITY_TOKEN_FILE";
const CONTAINER_URI: &str = "AWS_CONTAINER_CREDENTIALS_FULL_URI";
const CONTAINER_TOKEN_FILE: &str = "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE";

/// Variables that need no warning: they are either meant for other tools, or handled outside `object_store`.
const HARMLESS: [&str; 6] = [
    "AWS_ALLOW_HTTP",
    "AWS_DEFAULT_OUTPUT",
    "AWS_EXECUTION_ENV",
    "AWS_PAGER",
    "AWS_STS_REGIONAL_ENDPOINTS",
    NO_METADATA,
];

/// In each pair, the first variable is ignored unless the second is also set.
const DEPENDENCIES: [(&str, &str); 7] = [
    ("AWS_ROLE_ARN", TOKEN_FILE),
    (TOKEN_FILE, "AWS_ROLE_ARN"),
    (CONTAINER_URI, CONTAINER_TOKEN_FILE),
    ("AWS_SESSION_TOKEN", KEY_ID),
    ("AWS_SSE_KMS_KEY_ID", "AWS_SERVER_SIDE_ENCRYPTION"),
    ("AWS_SSE_BUCKET_KEY_ENABLED", "AWS_SERVER_SIDE_ENCRYPTION"),
    ("AWS_SSE_CUSTOMER_KEY_BASE64", "AWS_SERVER_SIDE_ENCRYPTION"),
];

/// The variables that are set and not empty.
pub(super) struct EnvVars(BTreeMap<String, String>);

/// Maps an environment variable to its `object_store` configuration key.
fn config_key(name: &str) -> Option<AmazonS3ConfigKey> {
    match name {
        "AWS_EC2_METADATA_SERVICE_ENDPOINT" => Some(AmazonS3ConfigKey::MetadataEndpoint),
        // Skip HTTP client and bucket settings: the node uses its own client, and the target URL names the bucket.
        _ if name.starts_with("AWS_") => {
            let config_key = name.to_ascii_lowercase().parse().ok();
            config_key.filter(|config_key| {
                !matches!(config_key, AmazonS3ConfigKey::Client(_) | AmazonS3ConfigKey::Bucket)
            })
        }
        _ => None,
    }
}

impl EnvVars {
    pub(super) fn from_env() -> Self {
        Self::from_pairs(
            env::vars_os()
                .map(|(name, value)| (name.to_string_lossy().into(), value.to_string_lossy().into())),
        )
    }

    fn from_pairs(all: impl Iterator<Item = (String, String)>) -> Self {
        // A value from a file often ends with a line break.
        let trimmed = all.map(|(name, value)| (name, value.trim().to_owned()));
        Self(trimmed.filter(|(_, value)| !value.is_empty()).collect())
    }

    fn has(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }

    /// Looks up a variable by `name`, then by its lowercase form. Returns the name found and the value.
    fn get_either_case(&self, name: &str) -> Option<(&String, &String)> {
        self.0.get_key_value(name).or_else(|| self.0.get_key_value(&name.to_ascii_lowercase()))
    }

    fn endpoint(&self) -> Option<Uri> {
        let names = ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"];
        names.iter().find_map(|name| self.0.get(*name))?.parse().ok()
    }

    fn is_plain_http(&self) -> bool {
        self.endpoint().is_some_and(|url| url.scheme_str() == Some("http"))
    }

    pub(super) fn builder(&self) -> io::Result<AmazonS3Builder> {
        if self.is_plain_http()
            && self.0.get("AWS_ALLOW_HTTP").is_some_and(|value| value.eq_ignore_ascii_case("false"))
        {
            let text = "AWS_ALLOW_HTTP=false forbids an http endpoint: use https, or unset the variable";
            return Err(io::Error::new(ErrorKind::InvalidInput, text));
        }
        let credential_vars = [
            KEY_ID,
            TOKEN_FILE,
            CONTAINER_URI,
            "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",
            "AWS_SKIP_SIGNATURE",
        ];
        let forbids_metadata =
            self.0.get(NO_METADATA).is_some_and(|value| value.eq_ignore_ascii_case("true"));
        if forbids_metadata && !credential_vars.iter().any(|name| self.has(name)) {
            let text = format!(
                "{NO_METADATA} disables instance credentials: set {KEY_ID} and AWS_SECRET_ACCESS_KEY"
            );
            return Err(io::Error::new(ErrorKind::InvalidInput, text));
        }
        let mut builder = AmazonS3Builder::new();
        for (name, value) in &self.0 {
            if let Some(config_key) = config_key(name) {
                validate(name, value)?;
                builder = builder.with_config(config_key, value);
            }
        }
        Ok(builder)
    }

    pub(super) fn ca_bundle(&self) -> Option<PathBuf> {
        self.0.get(CA_BUNDLE).map(PathBuf::from).filter(|path| path.is_file())
    }

    /// `object_store` quotes the path of a token file that it cannot read, which may be the token itself.
    pub(super) fn hide_missing_token_files(&self, mut error: String) -> String {
        for name in [TOKEN_FILE, CONTAINER_TOKEN_FILE] {
            if let Some(path) = self.0.get(name) {
                let shown = format!("'{}' ({name})", shown_path(path.as_ref()).display());
                error = error.replace(&format!("'{path}'"), &shown);
            }
        }
        error
    }

    /// Only TLS requests use a proxy, so instance metadata requests never do.
    pub(super) fn proxies(&self) -> Matcher {
        let value = |name| self.get_either_case(name).map_or("", |(_, value)| value.as_str());
        // Normalize `NO_PROXY`, because the matcher does not support ports and does not apply `*` to IP addresses.
        let port = format!(":{}", self.endpoint().and_then(|url| url.port_u16()).unwrap_or(443));
        let excluded = value("NO_PROXY").split(',').map(|entry| match entry.trim() {
            "*" => "*,0.0.0.0/0,::/0",
            host => host.strip_suffix(&port).unwrap_or(host).trim_matches(['[', ']']),
        });
        Matcher::builder()
            .https(value("HTTPS_PROXY"))
            .no(excluded.collect::<Vec<_>>().join(","))
            .build_lossy()
    }

    pub(super) fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        let mut ignore = |name: &str, reason: &str| {
            warnings.push(format!("the backup ignores the environment variable {name}: {reason}"))
        };
        for name in
            self.0.keys().filter(|name| name.starts_with("AWS_") && !HARMLESS.contains(&name.as_str()))
        {
            match name.as_str() {
                CA_BUNDLE if self.ca_bundle().is_none() => ignore(name, "no such file"),
                CA_BUNDLE => {}
                "AWS_PROFILE" | "AWS_DEFAULT_PROFILE" | "AWS_SHARED_CREDENTIALS_FILE" | "AWS_CONFIG_FILE" => {
                    ignore(
                        name,
                        "profiles are not supported; set AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_REGION",
                    );
                }
                _ if config_key(name).is_none() => ignore(name, "unsupported setting"),
                _ => {}
            }
        }
        for (name, needed) in
            DEPENDENCIES.into_iter().filter(|(name, needed)| self.has(name) && !self.has(needed))
        {
            ignore(name, &format!("it needs {needed} too"));
        }
        let proxy_vars = ["HTTPS_PROXY", "HTTP_PROXY", "ALL_PROXY"]
            .into_iter()
            .filter_map(|name| self.get_either_case(name));
        match self.get_either_case("HTTPS_PROXY") {
            _ if self.is_plain_http() => {
                proxy_vars.for_each(|(name, _)| ignore(name, "a proxy is used only for https endpoints"))
            }
            None => proxy_vars.for_each(|(name, _)| ignore(name, "only HTTPS_PROXY is supported")),
            Some((name, url)) => {
                let proxy = Matcher::builder()
                    .https(url.as_str())
                    .build_lossy()
                    .intercept(&Uri::from_static("https://host"));
                if proxy.is_none_or(|proxy| proxy.uri().scheme_str() != Some("http")) {
                    ignore(name, "expected http://HOST:PORT");
                }
            }
        }
        warnings
    }
}

/// Rejects a value that is not valid in an HTTP request. The error omits the value, which may be a secret.
fn validate(variable: &str, value: &str) -> io::Result<()> {
    let is_url = |url: Uri| matches!(url.scheme_str(), Some("http" | "https")) && url.query().is_none();
    let expected = match variable.contains("ENDPOINT") && !variable.contains("DUALSTACK") {
        true if !value.parse().is_ok_and(is_url) || value.contains('@') => "https://HOST or http://HOST:PORT",
        _ if !value.bytes().all(|byte| matches!(byte, b' '..=b'~')) => "printable ASCII",
        _ => return Ok(()),
    };
    Err(io::Error::new(
        ErrorKind::InvalidInput,
        format!("invalid value in the environment variable {variable} (expected {expected})"),
    ))
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn variables(text: &str) -> EnvVars {
        EnvVars::from_pairs(
            text.split(' ')
                .filter_map(|pair| pair.split_once('='))
                .map(|(name, value)| (name.into(), value.into())),
        )
    }

    #[test]
    fn ignored_variables_are_named_in_a_warning() {
        for accepted in [
            "AWS_ACCESS_KEY_ID=a AWS_SECRET_ACCESS_KEY=b AWS_SESSION_TOKEN=c AWS_DEFAULT_REGION=d AWS_PROFILE=",
            "AWS_ROLE_ARN=a AWS_WEB_IDENTITY_TOKEN_FILE=b AWS_STS_REGIONAL_ENDPOINTS=regional",
            "https_proxy=user:secret@proxy:3128 HTTP_PROXY=proxy NO_PROXY=a AWS_ENDPOINT_URL_S3=https://a",
        ] {
            assert_eq!(variables(accepted).warnings(), [""; 0], "{accepted}");
        }
        for ignored in [
            "AWS_PROFILE=secret",
            "AWS_S3_FORCE_PATH_STYLE=secret",
            "AWS_PROXY_URL=secret",
            "AWS_CA_BUNDLE=/secret/absent",
            "AWS_ROLE_ARN=secret",
            "AWS_SSE_KMS_KEY_ID=secret",
            "ALL_PROXY=secret",
            "HTTPS_PROXY=socks5://user:secret@proxy",
            "HTTPS_PROXY=proxy AWS_ENDPOINT_URL=http://a",
        ] {
            let name = ignored.split('=').next().unwrap();
            let warnings = variables(ignored).warnings();
            assert_matches!(&warnings[..], [text] if text.contains(name) && !text.contains("secret"), "{warnings:?}");
        }
    }

    #[test]
    fn the_no_proxy_variable_accepts_a_wildcard_and_ports() {
        let url = Uri::from_static("https://192.0.2.1:9000");
        for (excluded, is_proxied) in [("*", false), ("a,192.0.2.1:9000", false), ("192.0.2.1:443", true)] {
            let all =
                variables(&format!("HTTPS_PROXY=proxy:3128 AWS_ENDPOINT_URL={url} NO_PROXY={excluded}"));
            assert_eq!(all.proxies().intercept(&url).is_some(), is_proxied, "{excluded}");
        }
    }

    #[test]
    fn plain_http_can_be_forbidden() {
        assert!(variables("AWS_ALLOW_HTTP=false AWS_ENDPOINT_URL=http://a").builder().is_err());
        assert!(variables("AWS_ALLOW_HTTP=false AWS_ENDPOINT_URL=https://a").builder().is_ok());
    }

    #[test]
    fn proxy_is_bypassed_for_http_and_no_proxy_hosts() {
        let proxies = variables("HTTPS_PROXY=proxy:3128 no_proxy=.internal").proxies();
        let is_proxied = |url| proxies.intercept(&Uri::from_static(url)).is_some();
        assert_eq!(
            ["https://s3.example", "http://s3.example", "https://a.internal"].map(is_proxied),
            [true, false, false]
        );
    }

    #[test]
    fn a_token_in_the_place_of_its_path_is_hidden() {
        let error = "Failed to read token file 'hunter2'".to_owned();
        let shown = variables("AWS_WEB_IDENTITY_TOKEN_FILE=hunter2").hide_missing_token_files(error);
        assert_eq!(shown, "Failed to read token file '…' (AWS_WEB_IDENTITY_TOKEN_FILE)");
    }
}
