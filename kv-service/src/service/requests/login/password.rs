//! Password hashing and verification. Hashes imported from etcd use bcrypt. New hashes use PBKDF2, unless a bcrypt cost
//! is configured.

use std::hint::black_box;
use std::num::NonZeroU32;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use kv_client::command::{PasswordHash, Secret, UserId};
use ring::pbkdf2;

use crate::limits::PASSWORD_HASH_ITERATIONS;
use crate::store::{Access, bcrypt};

/// A dummy hash that matches no password.
pub(super) const DUMMY_HASH: PasswordHash =
    PasswordHash { iterations: PASSWORD_HASH_ITERATIONS, salt: [0; 16], hash: [0; 32] };

/// The prefix that marks a new password as a bcrypt hash. Forwarded requests have no separate field for this (ADR
/// 0020).
const BCRYPT_PREFIX: &str = "\0bcrypt\0";

/// The hashes to verify a password against.
#[derive(Clone)]
pub(super) struct ExpectedHash {
    pub(super) hash: PasswordHash,
    /// A hash of the other kind, if the cluster uses both bcrypt and PBKDF2. A failed login is also checked against the
    /// decoy, so that all failures take equally long.
    pub(super) decoy: Option<PasswordHash>,
}

/// Looks up a user and their password hash. Unknown and passwordless users get a dummy hash, so that response times do
/// not reveal which users exist.
pub(super) fn lookup_hash(access: &Access, name: &str) -> (UserId, ExpectedHash) {
    let (user, hash) = match access.find(name) {
        Some((user, Some(hash))) => (user, hash.clone()),
        _ => (UserId::NONE, DUMMY_HASH),
    };
    let decoy = match bcrypt::is_bcrypt(&hash) {
        true => Some(DUMMY_HASH),
        false => access.passwords().find(|hash| bcrypt::is_bcrypt(hash)).cloned(),
    };
    (user, ExpectedHash { hash, decoy })
}

pub(super) fn verify(expected: &ExpectedHash, Secret(password): &Secret) -> bool {
    let is_valid = matches(&expected.hash, password);
    if !is_valid && let Some(decoy) = &expected.decoy {
        black_box(matches(decoy, password));
    }
    is_valid
}

fn matches(hash: &PasswordHash, password: &str) -> bool {
    let Some(iterations) = NonZeroU32::new(hash.iterations) else { return bcrypt::verify(hash, password) };
    pbkdf2::verify(pbkdf2::PBKDF2_HMAC_SHA256, iterations, &hash.salt, password.as_bytes(), &hash.hash)
        .is_ok()
}

/// Converts etcd's `hashedPassword`, a bcrypt hash in Base64, to a password for [`hash`].
pub(super) fn from_hashed(encoded: &str) -> Option<Secret> {
    let text = String::from_utf8(BASE64_STANDARD.decode(encoded).ok()?).ok()?;
    bcrypt::parse(text.as_bytes()).map(|_| Secret(format!("{BCRYPT_PREFIX}{text}")))
}

/// Hashes a new password with bcrypt if `bcrypt_cost` is set and bcrypt would not truncate the password. Otherwise uses
/// PBKDF2.
pub(super) fn hash(Secret(password): &Secret, bcrypt_cost: Option<u8>) -> PasswordHash {
    if let Some(hash) = password.strip_prefix(BCRYPT_PREFIX).and_then(|text| bcrypt::parse(text.as_bytes())) {
        return hash;
    }
    if let Some(hash) = bcrypt_cost.and_then(|cost| bcrypt::hash(password, cost)) {
        return hash;
    }
    let mut stored =
        PasswordHash { iterations: PASSWORD_HASH_ITERATIONS, salt: rand::random(), hash: [0; 32] };
    let iterations = NonZeroU32::new(PASSWORD_HASH_ITERATIONS).expect("the iteration count is not 0");
    let algorithm = pbkdf2::PBKDF2_HMAC_SHA256;
    pbkdf2::derive(algorithm, iterations, &stored.salt, password.as_bytes(), &mut stored.hash);
    stored
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn only_a_password_of_up_to_72_bytes_uses_bcrypt() {
        for (length, is_bcrypt) in [(1, true), (72, true), (73, false)] {
            let password = "p".repeat(length);
            let stored = hash(&Secret(password.clone()), Some(4));
            assert_eq!(
                bcrypt::encode(&stored).starts_with("$2a$04$") && bcrypt::is_bcrypt(&stored),
                is_bcrypt
            );
            assert!(matches(&stored, &password) && !matches(&stored, &password[1..]));
        }
    }

    #[test]
    #[ignore = "slow"]
    fn a_password_with_a_zero_byte_matches_no_shorter_one() {
        let stored = hash(&Secret("a\0a".to_owned()), Some(4));
        assert!(matches(&stored, "a\0a") && !matches(&stored, "a"));
    }

    #[test]
    fn login_accepts_neither_the_hash_itself_nor_the_decoy_password() {
        let text = "$2a$05$CCCCCCCCCCCCCCCCCCCCC.E5YPO9kmyuRGyh0XouQYb4YMJKvyOeW";
        let (hashed, password) =
            (from_hashed(&BASE64_STANDARD.encode(text)).unwrap(), Secret("U*U".to_owned()));
        let mut access = Access::default();
        access.load_user("ann", Some(hash(&hashed, None)), Vec::new());
        let [ann, unknown] = ["ann", "unknown"].map(|name| lookup_hash(&access, name).1);
        assert_eq!((ann.decoy.as_ref(), unknown.decoy.as_ref()), (Some(&unknown.hash), Some(&ann.hash)));
        assert!(verify(&ann, &password) && !matches(&ann.hash, &hashed.0) && !verify(&unknown, &password));
    }
}
