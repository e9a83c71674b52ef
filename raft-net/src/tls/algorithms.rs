//! Selects the permitted TLS versions and cipher suites.

use rustls::SupportedCipherSuite;
use rustls::crypto::CryptoProvider;

use super::{TlsError, TlsOptions, TlsVersion};

pub(super) fn ring() -> CryptoProvider {
    #[allow(deprecated, reason = "the recommended provider needs more tools to build")]
    rustls::crypto::ring::default_provider()
}

/// Returns a provider with only the permitted cipher suites. Removing all suites of a TLS version disables it.
pub(super) fn provider(options: &TlsOptions) -> Result<CryptoProvider, TlsError> {
    let mut provider = ring();
    let listed = &options.cipher_suites;
    let supported: Vec<_> = provider.cipher_suites.iter().map(suite_name).collect();
    if !listed.is_empty() && !supported.iter().any(|name| is_listed(listed, name)) {
        let reason = format!(
            "none of the cipher suites {} is supported; the supported suites are {}",
            listed.join(", "),
            supported.join(", ")
        );
        return Err(TlsError::Options { reason });
    }
    let versions =
        options.min_version.unwrap_or(TlsVersion::Tls12)..=options.max_version.unwrap_or(TlsVersion::Tls13);
    provider.cipher_suites.retain(|suite| match suite.tls13() {
        Some(_) => versions.contains(&TlsVersion::Tls13),
        None => {
            versions.contains(&TlsVersion::Tls12)
                && (listed.is_empty() || is_listed(listed, &suite_name(suite)))
        }
    });
    if provider.cipher_suites.is_empty() {
        let reason =
            "no TLS version satisfies the configured minimum version, maximum version and cipher suites";
        return Err(TlsError::Options { reason: reason.to_owned() });
    }
    Ok(provider)
}

fn suite_name(suite: &SupportedCipherSuite) -> String {
    suite.suite().as_str().unwrap_or_default().replace("TLS13_", "TLS_")
}

/// Like Go, also accepts the ChaCha20 suite names without the hash suffix.
fn is_listed(listed: &[String], name: &str) -> bool {
    let short = name.replace("POLY1305_SHA256", "POLY1305");
    listed.iter().any(|item| [name, &short].contains(&item.trim()))
}
