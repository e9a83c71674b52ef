//! etcd-compatible bcrypt password hashes.
//!
//! The encoding of [`PasswordHash`] has no field for the algorithm. From cluster version 3 on,
//! `iterations == 0` therefore means bcrypt, and `hash` holds bcrypt's 23 output bytes followed by the cost.

use base64::Engine;
use base64::alphabet::BCRYPT;
use base64::engine::general_purpose::{GeneralPurpose, NO_PAD};
use kv_client::command::PasswordHash;
use subtle::ConstantTimeEq;

/// The highest supported cost. Each increment doubles verification time; at 16, one verification blocks other logins for seconds.
pub const MAX_COST: u8 = 16;
pub const MIN_COST: u8 = 4;

/// etcd's default cost.
pub const DEFAULT_COST: u8 = 10;

const DIGEST_BYTES: usize = 23;

/// bcrypt truncates passwords to this length.
pub const MAX_PASSWORD_BYTES: usize = 72;

const BASE64: GeneralPurpose = GeneralPurpose::new(&BCRYPT, NO_PAD.with_decode_allow_trailing_bits(true));

/// Decodes a hash such as `$2a$10$…`.
pub fn parse(text: &[u8]) -> Option<PasswordHash> {
    let [b'$', b'2', b'a' | b'b' | b'y', b'$', tens, ones, b'$', rest @ ..] = text else { return None };
    let (salt, digest) = rest.split_at_checked(22)?;
    let digest: [u8; DIGEST_BYTES] = BASE64.decode(digest).ok()?.try_into().ok()?;
    let mut hash = [0; 32];
    hash[..DIGEST_BYTES].copy_from_slice(&digest);
    hash[DIGEST_BYTES] = str::from_utf8(&[*tens, *ones]).ok()?.parse().ok()?;
    Some(PasswordHash { iterations: 0, salt: BASE64.decode(salt).ok()?.try_into().ok()?, hash })
        .filter(is_bcrypt)
}

pub fn clamp_cost(cost: u32) -> u8 {
    cost.clamp(MIN_COST.into(), MAX_COST.into()) as u8
}

/// The inverse of [`parse`].
pub fn encode(hash: &PasswordHash) -> String {
    let [salt, digest] = [&hash.salt, &hash.hash[..DIGEST_BYTES]].map(|bytes| BASE64.encode(bytes));
    format!("$2a${:02}${salt}{digest}", hash.hash[DIGEST_BYTES])
}

/// Hashes a password with a new salt. Returns `None` if the password is empty, too long for bcrypt, or contains a NUL
/// byte. bcrypt cycles through the NUL-terminated password, so `"a\0a"` would collide with `"a"`.
pub fn hash(password: &str, cost: u8) -> Option<PasswordHash> {
    ((1..=MAX_PASSWORD_BYTES).contains(&password.len()) && !password.contains('\0')).then(|| {
        let (salt, mut hash) = (rand::random(), [0; 32]);
        hash[..DIGEST_BYTES].copy_from_slice(&calculate(password, cost, salt)[..DIGEST_BYTES]);
        hash[DIGEST_BYTES] = cost;
        PasswordHash { iterations: 0, salt, hash }
    })
}

fn calculate(password: &str, cost: u8, salt: [u8; 16]) -> [u8; 24] {
    let key: Vec<_> = password.bytes().chain([0]).take(MAX_PASSWORD_BYTES).collect();
    bcrypt::bcrypt(cost.into(), salt, &key)
}

pub const fn is_bcrypt(hash: &PasswordHash) -> bool {
    hash.iterations == 0 && matches!(hash.hash[DIGEST_BYTES], MIN_COST..=MAX_COST)
}

/// Whether `hash` is the bcrypt hash of this password.
pub fn verify(hash: &PasswordHash, password: &str) -> bool {
    if !is_bcrypt(hash) {
        return false;
    }
    let digest = calculate(password, hash.hash[DIGEST_BYTES], hash.salt);
    digest[..DIGEST_BYTES].ct_eq(&hash.hash[..DIGEST_BYTES]).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    const HASH: &str = "$2a$05$CCCCCCCCCCCCCCCCCCCCC.E5YPO9kmyuRGyh0XouQYb4YMJKvyOeW";

    #[test]
    fn only_the_right_password_matches() {
        let hash = parse(HASH.as_bytes()).unwrap();
        assert_eq!((hash.iterations, &hash.hash[23..]), (0, &[5, 0, 0, 0, 0, 0, 0, 0, 0][..]));
        assert!(verify(&hash, "U*U"));
        assert!(["", "U*U*", &"U".repeat(100)].iter().all(|wrong| !verify(&hash, wrong)));
    }

    #[test]
    fn malformed_hashes_and_unsupported_costs_are_refused() {
        for text in
            ["", &HASH[..59], &HASH.replace("05", "03"), &HASH.replace("05", "17"), &HASH.replace("2a", "2x")]
        {
            assert_eq!(parse(text.as_bytes()), None, "{text}");
        }
    }
}
